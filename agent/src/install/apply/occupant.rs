//! Identifies the member that is installed on this host. No I/O.

use anyhow::{Result, bail, ensure};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use crate::install::bundle::state::State;
use crate::install::bundle::syntax::Syntax;
use crate::install::bundle::{Bundle, Files};
use crate::install::cluster::{CA_CERT, Identity, Kind};
use crate::install::init::render::INSTALL_DIR;

/// The member whose files are installed on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Occupant {
    Vacant,
    ThisMember,
    /// A member that the description has removed or replaced.
    FormerMember,
}

/// Identifies the installed member. Fails if the host belongs to another cluster or member, or has a newer revision than `bundle`.
pub(super) fn identify(bundle: &Bundle, state: Option<&State>, present: &Files) -> Result<Occupant> {
    let (manifest, kind) = (&bundle.manifest, bundle.kind());
    let is_installed = present.contains_key(&kind.configuration());
    let is_descendant = state.is_some_and(|state| manifest.revisions.contains(&state.revision));
    let cluster_ca = bundle.files.get(&kind.copy_of(CA_CERT)).map_or("", String::as_str);
    let is_empty = !is_installed && !present.contains_key(&kind.copy_of(CA_CERT));
    ensure!(
        is_descendant || is_empty || trusts(present, kind, cluster_ca),
        "{INSTALL_DIR} has the files of another cluster, or of another directory for a cluster of this name\n\n\
         hint: use the directory that created that cluster; if it is lost, see \"Lost directory\" in the manual. \
         Only if that cluster is gone for good, stop its service and move {INSTALL_DIR} away"
    );
    let installed = match state {
        Some(state) => {
            ensure!(
                is_descendant,
                "this copy of the directory is outdated: the host has the revision {}, which it lacks\n\n\
                 hint: use the copy that was deployed last, and repeat your change there",
                state.revision
            );
            state.member.clone()
        }
        None if is_installed => unrecorded_member(present, &manifest.member, &manifest.former_members)?,
        None => return Ok(Occupant::Vacant),
    };
    if installed == manifest.member {
        return Ok(Occupant::ThisMember);
    }
    if manifest.former_members.contains(&installed) {
        return Ok(Occupant::FormerMember);
    }
    bail!(
        "this is the host of the {kind} `{}`, not of `{}`\n\nhint: check the address; if that member has left, move {INSTALL_DIR} away",
        installed.name,
        manifest.member.name
    )
}

/// Whether the host has the files of `member`. `ca` is the CA certificate of that member's cluster.
pub(super) fn has_member(member: &Identity, ca: &str, state: Option<&State>, present: &Files) -> Result<bool> {
    if !present.contains_key(&member.kind.configuration()) || !trusts(present, member.kind, ca) {
        return Ok(false);
    }
    match state {
        Some(state) => Ok(state.member == *member),
        None => Ok(unrecorded_member(present, member, &[])? == *member),
    }
}

/// Identifies a member without a state file, which an earlier version or the user installed. Only a node's configuration contains
/// the member's name.
fn unrecorded_member(present: &Files, expected: &Identity, former_members: &[Identity]) -> Result<Identity> {
    let (kind, file) = (expected.kind, expected.kind.configuration());
    let settings = Syntax::Yaml.parse(present.get(&file).map_or("", String::as_str), &format!("{INSTALL_DIR}/{file}"))?;
    let name = (kind == Kind::Node).then(|| ha_engine::settings::values::text(&settings["name"]));
    let is_match = |member: &Identity| member.kind == kind && name.as_ref().is_none_or(|name| *name == member.name);
    let former = former_members.iter().find(|former| former.id.is_empty() && is_match(former));
    match former {
        Some(former) if !expected.id.is_empty() || !is_match(expected) => Ok(former.clone()),
        _ if is_match(expected) => Ok(expected.clone()),
        _ => Ok(Identity { kind, name: name.unwrap_or_default(), id: String::new() }),
    }
}

/// Whether the host's CA file contains one of the certificates in `ca`.
fn trusts(present: &Files, kind: Kind, ca: &str) -> bool {
    let certificates = |text: &str| Vec::from_iter(CertificateDer::pem_slice_iter(text.as_bytes()).flatten());
    let trusted = certificates(present.get(&kind.copy_of(CA_CERT)).map_or("", String::as_str));
    certificates(ca).iter().any(|certificate| trusted.contains(certificate))
}
