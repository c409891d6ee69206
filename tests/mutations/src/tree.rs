//! Creates a copy of the project in which the broken rule is selected at run time, so one build serves all variants.
//!
//! Where a variant changes the code, the copy has both: `if dcs_core::is_broken("name") { broken } else { original }`.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::process::Command;
use std::{fs, io};

use anyhow::{Context, Result, bail, ensure};

use crate::variants::{Change, VARIANTS, Variant};

/// The environment variable that selects the active variant.
pub(crate) const VARIANT_ENV: &str = "BROKEN_RULE";

/// Returns the source of `is_broken`, which is appended to `dcs-core` in the copy.
fn switch() -> String {
    format!(
        "/// Whether the rule called `name` is broken in this run.\n\
         pub fn is_broken(name: &str) -> bool {{\n\
         static CHOSEN: std::sync::OnceLock<Option<String>> = std::sync::OnceLock::new();\n\
         CHOSEN.get_or_init(|| std::env::var(\"{VARIANT_ENV}\").ok()).as_deref() == Some(name)\n\
         }}\n"
    )
}

/// Returns the byte range of `code` that `change` replaces.
pub(crate) fn locate(code: &str, change: &Change) -> Result<Range<usize>> {
    let text: String = change.original.chars().filter(|letter| !matches!(letter, '«' | '»')).collect();
    let found = code.matches(&text).count();
    ensure!(found == 1, "{}: this code is there {found} times and should be there once: {text}", change.file);
    let begin = code.find(&text).context("it was counted")?;
    let Some((before, rest)) = change.original.split_once('«') else { return Ok(begin..begin + text.len()) };
    let (replaced, _) = rest.split_once('»').with_context(|| format!("{}: « without »", change.file))?;
    Ok(begin + before.len()..begin + before.len() + replaced.len())
}

/// A range of code, and the variants that replace it.
struct Site<'a> {
    range: Range<usize>,
    choices: Vec<(&'a Variant, &'a Change)>,
}

/// Returns `code`, the content of `file`, with a run-time switch wherever a variant changes it.
pub(crate) fn with_switches(file: &str, code: &str) -> Result<String> {
    let mut places: BTreeMap<usize, Site<'_>> = BTreeMap::new();
    for variant in VARIANTS {
        for change in variant.changes.iter().filter(|change| change.file == file) {
            let range = locate(code, change).with_context(|| format!("variant {}", variant.name))?;
            places.entry(range.start).or_insert_with(|| Site { range, choices: Vec::new() }).choices.push((variant, change));
        }
    }
    let (mut switched, mut done) = (String::new(), 0);
    for Site { range, choices } in places.into_values() {
        let original = &code[range.clone()];
        ensure!(range.start >= done, "{file}: two variants overlap at {original}");
        for (variant, change) in &choices {
            ensure!(locate(code, change)? == range, "{file}: variant {} changes another part of {original}", variant.name);
        }
        let choices: String = choices
            .iter()
            .map(|(variant, change)| format!("if dcs_core::is_broken(\"{}\") {{ {} }} else ", variant.name, change.broken))
            .collect();
        let switch = format!("{choices}{{ {original} }}");
        switched.push_str(&code[done..range.start]);
        // An expression needs parentheses because it may be part of a larger one. A statement does not.
        switched.push_str(&if original.ends_with(';') { switch } else { format!("({switch})") });
        done = range.end;
    }
    switched.push_str(&code[done..]);
    Ok(switched)
}

/// Copies the project at `root` to `copy` and inserts the switches. Unchanged files keep their modification time, which minimizes
/// recompilation.
pub(crate) fn copy(root: &Path, copy: &Path) -> Result<()> {
    let listed = Command::new("git").args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]).current_dir(root).output()?;
    if !listed.status.success() {
        bail!("git does not list the files of {}: {}", root.display(), String::from_utf8_lossy(&listed.stderr));
    }
    for file in String::from_utf8(listed.stdout)?.split_terminator('\0') {
        let content = match fs::read(root.join(file)) {
            Ok(content) => content,
            // The file is deleted, but the deletion is not committed yet.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error).with_context(|| file.to_owned()),
        };
        let content = match file.strip_prefix("ha-engine/src/") {
            Some(module) if module.ends_with(".rs") => with_switches(module, &String::from_utf8(content)?)?.into_bytes(),
            _ if file == "dcs-core/src/lib.rs" => [content, switch().into_bytes()].concat(),
            _ => content,
        };
        let target = copy.join(file);
        if fs::read(&target).is_ok_and(|known| known == content) {
            continue;
        }
        if let Some(directory) = target.parent() {
            fs::create_dir_all(directory)?;
        }
        fs::write(&target, content).with_context(|| target.display().to_string())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn read(file: &str) -> String {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(file);
        fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
    }

    #[test]
    fn every_variant_matches_the_current_engine_source() {
        let files: BTreeSet<&str> = VARIANTS.iter().flat_map(|variant| variant.changes).map(|change| change.file).collect();
        for file in files {
            let code = read(&format!("ha-engine/src/{file}"));
            if let Err(error) = with_switches(file, &code) {
                panic!("{error:#}\nThe code has changed: break the rule where it is now, in tests/mutations/src/variants.rs.");
            }
        }
    }

    #[test]
    fn every_variant_is_uniquely_named() {
        let names: BTreeSet<&str> = VARIANTS.iter().map(|variant| variant.name).collect();
        assert_eq!(names.len(), VARIANTS.len());
    }
}
