//! Parses the attribute's arguments, and derives the tests from them.

use syn::parse::{Parse, ParseStream};
use syn::{Ident, Token, parenthesized, token};

const TIERS: [&str; 2] = ["ci", "extended"];
const LABELS: [&str; 5] = ["safety", "versions", "three_servers", "no_cluster", SLOW];

/// The label that adds a test in slow mode, instead of marking the existing one.
const SLOW: &str = "slow";

/// A store's name in the attribute, and its variant of `StoreKind`.
type Store = (&'static str, &'static str);

const MAIN_STORES: [Store; 2] = [("etcd", "Etcd"), ("raft", "Raft")];
const OTHER_STORES: [Store; 5] = [
    ("etcd_v2", "EtcdV2"),
    ("consul", "Consul"),
    ("zookeeper", "ZooKeeper"),
    ("kubernetes", "Kubernetes"),
    ("kubernetes_configmaps", "ConfigMaps"),
];

/// The arguments of the attribute.
pub(crate) struct Declaration {
    tiers: Vec<Entry>,
    labels: Vec<Entry>,
}

/// A tier or a label, with the stores in its parentheses.
struct Entry {
    keyword: String,
    stores: Vec<Store>,
}

/// One test of a scenario.
#[derive(Debug)]
pub(crate) struct Test {
    /// The variant of `StoreKind` that the scenario is called with.
    pub(crate) store: Option<&'static str>,
    /// The path segments after the scenario's name: the store, the tier and the labels.
    pub(crate) path: Vec<String>,
    /// Whether the scenario runs in slow mode.
    pub(crate) is_slow: bool,
}

impl Parse for Declaration {
    fn parse(input: ParseStream<'_>) -> syn::Result<Self> {
        let entries = input.parse_terminated(Entry::parse, Token![,])?;
        let (tiers, labels) = entries.into_iter().partition(|entry| TIERS.contains(&entry.keyword.as_str()));
        Ok(Self { tiers, labels })
    }
}

impl Parse for Entry {
    fn parse(input: ParseStream<'_>) -> syn::Result<Self> {
        let keyword: Ident = input.parse()?;
        if !TIERS.iter().chain(&LABELS).any(|known| keyword == known) {
            let message = format!("`{keyword}` is neither a tier ({}) nor a label ({})", TIERS.join(", "), LABELS.join(", "));
            return Err(syn::Error::new(keyword.span(), message));
        }
        let mut stores = Vec::new();
        if input.peek(token::Paren) {
            let list;
            parenthesized!(list in input);
            for name in list.parse_terminated(Ident::parse, Token![,])? {
                stores.extend(stores_named(&name)?);
            }
        }
        Ok(Self { keyword: keyword.to_string(), stores })
    }
}

fn stores_named(name: &Ident) -> syn::Result<Vec<Store>> {
    if name == "other_stores" {
        return Ok(OTHER_STORES.to_vec());
    }
    let all = [&MAIN_STORES[..], &OTHER_STORES].concat();
    if let Some(store) = all.iter().find(|store| name == store.0) {
        return Ok(vec![*store]);
    }
    let known: Vec<_> = all.iter().map(|store| store.0).collect();
    Err(syn::Error::new(name.span(), format!("`{name}` is none of these stores: {}, other_stores", known.join(", "))))
}

impl Declaration {
    /// Returns the tests of a scenario, or an error message if its declaration is invalid.
    pub(crate) fn tests(&self, takes_store: bool) -> Result<Vec<Test>, String> {
        if self.tiers.is_empty() {
            return Err("declare a tier: `ci` or `extended`".to_owned());
        }
        let stores: Vec<Store> = self.tiers.iter().flat_map(|tier| tier.stores.clone()).collect();
        if let Some((name, _)) = self.labels.iter().flat_map(|label| &label.stores).find(|store| !stores.contains(store)) {
            return Err(format!("`{name}` has a label but no tier"));
        }
        if !takes_store {
            return match self.tiers.as_slice() {
                [tier] if stores.is_empty() => Ok(self.tests_on(tier, None)),
                _ => Err("a scenario without a `StoreKind` parameter has one tier and lists no store".to_owned()),
            };
        }
        if let Some(tier) = self.tiers.iter().find(|tier| tier.stores.is_empty()) {
            return Err(format!("list the stores of the tier, as in `{}(etcd, raft)`", tier.keyword));
        }
        if let Some((name, _)) = stores.iter().find(|store| stores.iter().filter(|other| other == store).count() > 1) {
            return Err(format!("`{name}` is listed twice"));
        }
        Ok(self.tiers.iter().flat_map(|tier| tier.stores.iter().flat_map(move |store| self.tests_on(tier, Some(*store)))).collect())
    }

    /// Returns the tests on one store: the ordinary one and, with the label `slow`, an `extended` one without the other labels.
    fn tests_on(&self, tier: &Entry, store: Option<Store>) -> Vec<Test> {
        let applies = |label: &&Entry| label.stores.is_empty() || store.is_some_and(|store| label.stores.contains(&store));
        let (slow, labels): (Vec<&str>, Vec<&str>) =
            self.labels.iter().filter(applies).map(|label| label.keyword.as_str()).partition(|keyword| *keyword == SLOW);
        let test = |tier: &str, labels: &[&str], is_slow| {
            let words = store.iter().map(|(name, _)| *name).chain([tier]).chain(labels.iter().copied());
            Test { store: store.map(|(_, variant)| variant), path: words.map(str::to_owned).collect(), is_slow }
        };
        let mut tests = vec![test(&tier.keyword, &labels, false)];
        if !slow.is_empty() {
            tests.push(test(SLOW, &["extended"], true));
        }
        tests
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(arguments: &str, takes_store: bool) -> Result<Vec<String>, String> {
        let declaration: Declaration = syn::parse_str(arguments).map_err(|error| error.to_string())?;
        Ok(declaration.tests(takes_store)?.iter().map(|test| test.path.join("::")).collect())
    }

    #[test]
    fn each_store_gets_its_tier_and_labels() {
        assert_eq!(names("ci, safety", false).unwrap(), ["ci::safety"]);
        assert_eq!(
            names("ci(raft), extended(etcd), safety, versions(etcd)", true).unwrap(),
            ["raft::ci::safety", "etcd::extended::safety::versions"]
        );
        assert_eq!(names("ci(etcd, raft), extended(other_stores)", true).unwrap().len(), 7);
    }

    #[test]
    fn slow_label_adds_an_extended_test() {
        assert_eq!(names("ci, safety, slow", false).unwrap(), ["ci::safety", "slow::extended"]);
        assert_eq!(names("ci(etcd, raft), slow(raft)", true).unwrap(), ["etcd::ci", "raft::ci", "raft::slow::extended"]);
    }

    #[test]
    fn invalid_declaration_is_rejected_with_a_reason() {
        for (arguments, takes_store, reason) in [
            ("safety", false, "declare a tier"),
            ("ci, safty", false, "`safty` is neither a tier"),
            ("ci(etcd4)", true, "`etcd4` is none of these stores"),
            ("ci", true, "list the stores"),
            ("ci(etcd)", false, "lists no store"),
            ("ci, extended", false, "has one tier"),
            ("ci(consul), extended(other_stores)", true, "`consul` is listed twice"),
            ("ci(etcd), versions(raft)", true, "`raft` has a label but no tier"),
        ] {
            let error = names(arguments, takes_store).unwrap_err();
            assert!(error.contains(reason), "{arguments}: {error}");
        }
    }
}
