//! The [`macro@scenario`] attribute, which declares the stores and the tier that a scenario runs on.
//!
//! The declaration becomes a suffix of each test's name, and `scripts/suites.sh` selects by that suffix. A scenario therefore keeps its
//! tier when it is renamed or moved.

mod declaration;

use std::collections::BTreeSet;

use proc_macro::TokenStream;
use quote::{ToTokens, format_ident, quote};
use syn::{ItemFn, Signature, parse_macro_input};

use crate::declaration::{Declaration, Test};

/// Generates tests from a function. An `async` function must return `anyhow::Result<()>`.
///
/// | Keyword | Meaning |
/// | --- | --- |
/// | `ci` | the tier of `make test` and CI |
/// | `extended` | the tier that only `make test-all` runs |
/// | `safety` | the scenario checks for split brain or data loss |
/// | `versions` | the scenario also runs on the other versions of PostgreSQL |
/// | `slow` | the scenario, which must be `async`, runs a second time in slow mode, as an `extended` test |
/// | `three_servers` | the store has three servers, which need most of the machine |
/// | `no_cluster` | the scenario starts no PostgreSQL under an agent, and does not count against a budget |
///
/// A function that takes a `StoreKind` lists its stores after each tier, and gets one test for each. A label can list stores too, and
/// otherwise applies to all of them. `other_stores` means every store except `etcd` and `raft`.
///
/// ```text
/// #[scenario(ci(raft), extended(etcd, other_stores), safety)]
/// async fn primary_dies(store: StoreKind) -> Result<()>         primary_dies::raft::ci::safety
///                                                               primary_dies::etcd::extended::safety, ...
/// #[scenario(ci)]
/// async fn guard_is_replaced() -> Result<()>                    guard_is_replaced::ci
/// ```
#[proc_macro_attribute]
pub fn scenario(arguments: TokenStream, function: TokenStream) -> TokenStream {
    let declaration = parse_macro_input!(arguments as Declaration);
    let function = parse_macro_input!(function as ItemFn);
    let name = &function.sig.ident;
    let takes_store = !function.sig.inputs.is_empty();
    let tests = match declaration.tests(takes_store) {
        Ok(tests) => tests,
        Err(problem) => return syn::Error::new(name.span(), problem).into_compile_error().into(),
    };
    let tests = render(&tests.iter().collect::<Vec<_>>(), 0, &function.sig);
    quote! {
        #function

        mod #name {
            #tests
        }
    }
    .into()
}

/// Generates tests whose paths share their first `depth` segments. Each further segment except the last becomes a module.
fn render(tests: &[&Test], depth: usize, scenario: &Signature) -> Box<dyn ToTokens> {
    let (here, deeper): (Vec<&Test>, Vec<&Test>) = tests.iter().partition(|test| test.path.len() == depth + 1);
    let functions = here.iter().map(|test| render_function(test, scenario));
    let names: BTreeSet<&String> = deeper.iter().map(|test| &test.path[depth]).collect();
    let modules = names.into_iter().map(|name| {
        let members: Vec<&Test> = deeper.iter().copied().filter(|test| test.path[depth] == *name).collect();
        let content = render(&members, depth + 1, scenario);
        let name = format_ident!("{name}");
        quote!(mod #name { #content })
    });
    Box::new(quote!(#(#functions)* #(#modules)*))
}

fn render_function(test: &Test, scenario: &Signature) -> impl ToTokens + use<> {
    let mut path: Vec<_> = test.path.iter().map(|part| format_ident!("{part}")).collect();
    let parents = path.iter().map(|_| quote!(super::));
    let function = &scenario.ident;
    let function = quote!(#(#parents)* #function);
    let store = test.store.map(|variant| format_ident!("{variant}")).map(|variant| quote!(::tests::StoreKind::#variant));
    let skip = store.as_ref().map(|store| {
        quote! {
            if ::tests::skip::unless_store_available(#store)? {
                return Ok(());
            }
        }
    });
    let name = path.pop();
    let run = if test.is_slow { quote!(::tests::slow::scope(#function(#store))) } else { quote!(#function(#store)) };
    if scenario.asyncness.is_some() {
        quote! {
            #[::tokio::test(flavor = "multi_thread")]
            async fn #name() -> ::anyhow::Result<()> {
                #skip
                // The runner shows standard output first. The returned error follows all the logs, where a CI report may cut it off.
                #run.await.inspect_err(|error| println!("{error:#}"))
            }
        }
    } else {
        quote! {
            #[test]
            fn #name() -> impl ::std::process::Termination {
                #run
            }
        }
    }
}
