//! The site fields of `status` and `failover`.

use serde_json::Value;

use super::json;

/// The field of `status` with the leader's site.
pub(crate) const CURRENT: &str = "current_site";
/// The field of `failover` with the requested site.
pub(crate) const REQUESTED: &str = "site";

/// Adds `site` to the JSON object `encoded`, under the name `field`.
pub(crate) fn add(encoded: String, field: &str, site: Option<&str>) -> String {
    let (Some(site), Ok(Value::Object(mut object))) = (site, json(encoded.as_bytes())) else { return encoded };
    object.insert(field.to_owned(), site.into());
    Value::Object(object).to_string()
}

/// Reads the site from `field` of a stored value. A value that is not a string counts as absent.
pub(crate) fn read(stored: &[u8], field: &str) -> Option<String> {
    json(stored).ok()?.get(field)?.as_str().filter(|site| !site.is_empty()).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sites_in_the_released_format_are_read() {
        assert_eq!(read(br#"{"optime":5,"current_site":"east"}"#, CURRENT).as_deref(), Some("east"));
        assert_eq!(read(br#"{"leader":"a","site":"west"}"#, REQUESTED).as_deref(), Some("west"));
    }
}
