//! Collects the files of a member's directory.

use anyhow::{Context as _, Result, ensure};

use super::cluster::{ADMIN, Cluster, Kind, Member};
use super::credentials::{self, Authority};
use super::directory::Directory;
use super::{Files, backup, database, render};

/// Adds the directory of `member`, except for its certificate and key.
pub(super) fn add_files(cluster: &Cluster, member: &Member, is_founder: bool, shared: &Files, directory: &mut Directory) -> Result<()> {
    let path = directory.path_of(&member.name);
    ensure!(
        !directory.has(&member.name),
        "{path} already exists, and nothing was changed\n\nhint: stop any member that runs there and move it away, or choose another --out"
    );
    let mut files = render::files(cluster, member, is_founder, &path);
    files.extend(cluster.shared_files(member.kind).into_iter().map(|name| (member.kind.copy_of(&name), shared[&name].clone())));
    files.extend(member.kind.member_file().map(|name| (name, String::new())));
    if member.kind == Kind::Node {
        let data_dir = cluster.data_dir_of(member, &path);
        files.extend(backup::render::files(cluster, member, &data_dir, shared));
        if let Some(origin) = cluster.origin.as_ref().filter(|_| is_founder) {
            files.extend(backup::render::recovery_files(origin, &data_dir, shared));
        }
    }
    if member.kind == Kind::Router {
        files.insert("userlist.txt".to_owned(), database::user_list(cluster));
    }
    for (name, content) in files {
        directory.create(&format!("{}/{name}", member.name), content);
    }
    Ok(())
}

/// Writes the certificate of a member, or with `None` that of the administrator.
pub(super) struct Issuer<'a> {
    pub(super) authority: &'a Authority,
    pub(super) cert_names: &'a [String],
    pub(super) days: u16,
}

impl Issuer<'_> {
    pub(super) fn issue(&self, holder: Option<&Member>, directory: &mut Directory) -> Result<()> {
        let stem = stem(holder);
        let key = credentials::private_key()?;
        directory.create(&format!("{stem}.crt"), self.authority.issue(holder, self.cert_names, &key, self.days)?);
        directory.create(&format!("{stem}.key"), key);
        Ok(())
    }

    /// Keeps an existing key, so that only one file changes.
    pub(super) fn renew(&self, holder: Option<&Member>, directory: &mut Directory) -> Result<()> {
        let stem = stem(holder);
        let key_file = format!("{stem}.key");
        let key = if directory.has(&key_file) {
            directory.read(&key_file)?
        } else {
            credentials::private_key().inspect(|key| directory.create(&key_file, key.clone()))?
        };
        let certificate = self.authority.issue(holder, self.cert_names, &key, self.days);
        let certificate =
            certificate.with_context(|| format!("cannot use {}; remove it to get a new key", directory.path_of(&key_file)))?;
        directory.replace(&format!("{stem}.crt"), certificate);
        Ok(())
    }
}

fn stem(holder: Option<&Member>) -> String {
    holder.map_or_else(|| ADMIN.to_owned(), |member| format!("{}/{}", member.name, member.kind))
}
