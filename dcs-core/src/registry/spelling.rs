//! Finds misspelled options. An ignored `passwd` or `protocl` would turn authentication or encryption off.

use serde_json::{Map, Value};

use super::{Factory, OpenError};

/// Refuses every parameter that `factory` does not read.
pub(super) fn check_url(factory: &dyn Factory, parameters: &Map<String, Value>) -> Result<(), OpenError> {
    let Some(known) = factory.options() else { return Ok(()) };
    let mut previous = "";
    for name in parameters.keys() {
        if !known.contains(&name.as_str()) {
            let abbreviated = || known.iter().copied().find(|option| name.len() >= 3 && option.contains(name.as_str()));
            let problem = match nearest(name, known).or_else(abbreviated) {
                Some(near) => format!("the unknown option `{name}`; did you mean `{near}`?"),
                // The name may be the rest of a secret.
                None if previous.ends_with("password") || previous == "token" => {
                    format!("an unknown option after `{previous}`; write `&` in a value as `%26`; the options are: {}", known.join(", "))
                }
                None => format!("the unknown option `{name}`; the options are: {}", known.join(", ")),
            };
            return Err(OpenError::new(format!("the `{}` URL has {problem}", factory.section())));
        }
        previous = name;
    }
    Ok(())
}

/// Rejects an option that resembles a known one. Other unknown options only cause a warning, because the host program may use them.
pub(super) fn check_section(factory: &dyn Factory, options: &Map<String, Value>) -> Result<(), OpenError> {
    let (Some(known), section) = (factory.options(), factory.section()) else { return Ok(()) };
    for name in options.keys().filter(|name| !known.contains(&name.as_str())) {
        match nearest(name, known).filter(|near| !options.contains_key(*near)) {
            Some(near) => return Err(OpenError::new(format!("`{section}` has the unknown option `{name}`; did you mean `{near}`?"))),
            None => tracing::warn!("the unknown option `{section}.{name}` is ignored"),
        }
    }
    Ok(())
}

fn nearest(name: &str, known: &[&'static str]) -> Option<&'static str> {
    let (name, allowed) = (name.to_ascii_lowercase(), (name.len() / 3).max(1));
    let similar = known.iter().filter(|option| option.len().abs_diff(name.len()) <= allowed);
    let (distance, option) = similar.map(|option| (strsim::damerau_levenshtein(&name, option), *option)).min()?;
    (distance <= allowed).then_some(option)
}
