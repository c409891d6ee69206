//! The conformance suite: trials that every store must pass.
//!
//! A backend implements [`Harness`] to connect to its servers and inject faults, and runs [`trials`] with libtest-mimic:
//!
//! ```no_run
//! # use std::sync::Arc;
//! # use dcs_core::conformance::{self, Harness};
//! # fn harness() -> Arc<dyn Harness> { unimplemented!() }
//! let arguments = libtest_mimic::Arguments::from_args();
//! libtest_mimic::run(&arguments, conformance::trials(harness())).exit();
//! ```
//!
//! | trials | what they test |
//! | --- | --- |
//! | `a…` | the [`Dcs`](crate::Dcs) contract |
//! | `k…` | the [`KeyValueStore`](crate::KeyValueStore) contract, on the bare client: conditions, atomicity, lease accounting |
//! | `e…` | fencing tokens and published values |
//! | `s…` | several elections on one client |
//! | `p…` | that no [`Feature`] is lost to the default of a provided method, as in an incomplete wrapper |
//!
//! A trial is skipped only if the harness declares what it or the store lacks, in its [`Profile`], a `lacks…` method or
//! [`InProcess::can_roll_back`]. The trial is then listed as ignored, with the reason. Without a declaration it fails. No trial covers
//! Citus groups, credentials, TLS or running alongside Patroni.

mod cases;
mod client;
mod harness;
mod in_process;
pub mod proxy;
mod scene;

mod cancel;
mod content;
mod elections;
mod expiry;
mod faults;
mod features;
mod kv_keys;
mod kv_locks;
mod leader;
mod members;
mod rollback;
mod values;
mod watched;
mod watching;

use std::sync::Arc;

use libtest_mimic::Trial;

pub use self::harness::{
    AsyncRevoke, Feature, Harness, KeyValueOutside, Link, Need, NotOffered, Optimization, Outside, Profile, Stage, Who,
};
pub use self::in_process::{InProcess, InVirtualTime};
use self::scene::Scene;

/// Returns all trials, for libtest-mimic. Each trial creates its members in a separate scope, so that trials can run concurrently.
pub fn trials(harness: Arc<dyn Harness>) -> Vec<Trial> {
    let store = harness.store_name();
    let profile = harness.profile();
    cases::all()
        .into_iter()
        .map(|case| {
            let lacking = case.needs.iter().find_map(|need| need.missing_in(&profile).map(str::to_owned).or_else(|| harness.lacks(*need)));
            let lacking = lacking.or_else(|| case.skipped_by(&*harness));
            let ignored = lacking.is_some();
            let harness = Arc::clone(&harness);
            let trial = Trial::test(case.name, move || {
                let runtime = harness.runtime()?;
                runtime.block_on(async {
                    let scene = Scene::set(&*harness, case.name, case.needs).await?;
                    (case.run)(scene).await;
                    Ok(())
                })
            });
            let kind = lacking.map_or_else(|| store.to_owned(), |reason| format!("{store}: {reason}"));
            trial.with_kind(kind).with_ignored_flag(ignored)
        })
        .collect()
}
