//! Server discovery from etcd's member list.

use crate::endpoint::{Endpoint, Scheme};

/// Returns the usable client URLs from a member list that was fetched over `scheme`.
///
/// Wildcard addresses and Unix sockets are skipped. A client configured for TLS never gets a plaintext address.
pub(crate) fn usable<'a>(urls: impl Iterator<Item = &'a str>, scheme: Scheme) -> Vec<Endpoint> {
    urls.filter_map(|url| Endpoint::parse_url(url).ok())
        .map(|(endpoint, _)| endpoint)
        .filter(|endpoint| endpoint.address().is_none_or(|address| !address.is_unspecified()))
        .filter(|endpoint| scheme == Scheme::Http || endpoint.scheme == Scheme::Https)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(urls: &[&str], scheme: Scheme) -> Vec<String> {
        usable(urls.iter().copied(), scheme).iter().map(Endpoint::url).collect()
    }

    #[test]
    fn wildcard_socket_and_downgraded_urls_are_skipped() {
        let urls = ["http://10.0.0.1:2379", "http://0.0.0.0:2379", "unix://localhost:7", "https://[::]:1", "https://b:2379"];
        assert_eq!(found(&urls, Scheme::Http), ["http://10.0.0.1:2379", "https://b:2379"]);
        assert_eq!(found(&urls, Scheme::Https), ["https://b:2379"], "never from TLS to none");
    }
}
