//! Query parameters.

/// The parameters of a request. The first of a repeated parameter wins, and parameters without a value are ignored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Query(Vec<(String, String)>);

impl Query {
    /// Parses the query string.
    pub(crate) fn parse(text: Option<&str>) -> Self {
        let mut parameters: Vec<(String, String)> = Vec::new();
        for (key, value) in form_urlencoded::parse(text.unwrap_or_default().as_bytes()).into_owned() {
            if !value.is_empty() && parameters.iter().all(|(known, _)| *known != key) {
                parameters.push((key, value));
            }
        }
        Self(parameters)
    }

    /// Returns the value of `key`.
    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        self.iter().find(|(name, _)| *name == key).map(|(_, value)| value)
    }

    /// Returns all parameters, in request order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(key, value)| (key.as_str(), value.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::Query;

    #[test]
    fn first_value_wins_and_empty_values_are_ignored() {
        let query = Query::parse(Some("a=1&a=2&b=&c&=x&tag_d=%2B+%C3%A4%"));
        assert_eq!(query.get("a"), Some("1"));
        assert_eq!(query.get("b"), None);
        assert_eq!(query.get("c"), None);
        assert_eq!(query.get("tag_d"), Some("+ ä%"));
        assert_eq!(Query::parse(None), Query::parse(Some("&&=")));
    }
}
