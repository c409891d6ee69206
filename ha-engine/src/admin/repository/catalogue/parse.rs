//! Parses the JSON output of `pgbackrest info` and `pgbackrest repo-ls`. Both commands succeed even if the repository is unusable.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail};
use dcs_core::model::Lsn;
use serde::Deserialize;

use super::{BackupSet, Catalogue, File, History, System, annotation};
use crate::postgres::datadir::wal::{Segments, timeline_of};
use crate::postgres::timeline::history;

/// The status codes that describe a readable repository: ok, no stanza, no backup, and a stanza directory without files.
const READABLE: [u32; 4] = [0, 1, 2, 3];

#[derive(Deserialize)]
struct Stanza {
    db: Vec<Database>,
    backup: Vec<Backup>,
    repo: Vec<Repository>,
}

#[derive(Deserialize)]
struct Repository {
    status: Status,
}

#[derive(Deserialize)]
struct Status {
    code: u32,
    message: String,
}

#[derive(Deserialize)]
struct Database {
    id: u32,
    #[serde(rename = "system-id")]
    system_id: u64,
    version: String,
}

#[derive(Deserialize)]
struct Backup {
    label: String,
    #[serde(rename = "type")]
    kind: String,
    database: Reference,
    archive: Span<Option<String>>,
    /// Absent before pgBackRest 2.38, and in the backup of a stopped server.
    lsn: Option<Span<String>>,
    timestamp: Span<i64>,
    info: Sizes,
    error: Option<bool>,
    annotation: Option<BTreeMap<String, String>>,
    /// The files with page errors. This field and `tablespace` are present only with `--set`.
    #[serde(rename = "error-list")]
    error_list: Option<Vec<String>>,
    tablespace: Option<Vec<Tablespace>>,
}

#[derive(Deserialize)]
struct Reference {
    id: u32,
}

#[derive(Deserialize)]
struct Span<T> {
    start: T,
    stop: T,
}

#[derive(Deserialize)]
struct Sizes {
    size: u64,
    repository: Stored,
}

#[derive(Deserialize)]
struct Stored {
    delta: u64,
}

#[derive(Deserialize)]
struct Tablespace {
    destination: String,
}

/// The additional information that `info --set` returns for one backup.
#[derive(Debug)]
pub(in crate::admin) struct Details {
    /// The files with damaged pages.
    pub(in crate::admin) damaged_files: Vec<String>,
    pub(in crate::admin) tablespaces: Vec<std::path::PathBuf>,
}

/// The output of `info`.
pub(in crate::admin) struct Info(Stanza);

/// The output of `repo-ls --recurse` for a stanza's archive, by path.
#[derive(Debug, Default, Deserialize)]
pub(in crate::admin) struct Listing(BTreeMap<String, Entry>);

#[derive(Debug, Deserialize)]
struct Entry {
    size: Option<u64>,
    time: Option<i64>,
}

impl Info {
    pub(in crate::admin) fn parse(json: &str) -> Result<Self> {
        // The error message for a file that cannot be decrypted quotes the file's raw bytes.
        let json = json.replace(char::is_control, " ");
        let stanzas: Vec<Stanza> = serde_json::from_str(&json).context("cannot read the output of `pgbackrest info`")?;
        let stanza = stanzas.into_iter().next().context("`pgbackrest info` lists no stanza")?;
        let Some(Repository { status }) = stanza.repo.iter().find(|repository| !READABLE.contains(&repository.status.code)) else {
            return Ok(Self(stanza));
        };
        if ["FormatError", "CryptoError"].iter().any(|kind| status.message.contains(kind)) {
            bail!("its catalogue cannot be decoded: the encryption key is wrong or missing, or backup.info is damaged");
        }
        // The remaining lines quote the HTTP request, so omit them.
        let mut lines = status.message.lines().take_while(|line| !line.starts_with("***"));
        bail!("{}", [lines.next(), lines.next()].into_iter().flatten().collect::<Vec<_>>().join(" "))
    }

    pub(in crate::admin) fn has_stanza(&self) -> bool {
        !self.0.db.is_empty()
    }

    pub(in crate::admin) fn details(self) -> Option<Details> {
        let backup = self.0.backup.into_iter().next()?;
        let tablespaces = backup.tablespace.into_iter().flatten().map(|tablespace| tablespace.destination.into()).collect();
        Some(Details { damaged_files: backup.error_list.unwrap_or_default(), tablespaces })
    }

    /// Builds the catalogue. `histories` holds the text of each of the listing's [history files](Listing::history_files).
    pub(in crate::admin) fn with_archive(self, listing: &Listing, histories: &BTreeMap<String, String>) -> Catalogue {
        let mut catalogue = Catalogue { switched_at: listing.0.get("archive.info").and_then(|entry| entry.time), ..Catalogue::default() };
        let mut databases = Vec::from_iter(&self.0.db);
        databases.sort_by_key(|database| database.id);
        for database in databases {
            let earlier = catalogue.systems.iter().position(|system| system.id == database.system_id);
            let mut system = earlier.map_or_else(|| self.new_system(database), |position| catalogue.systems.remove(position));
            system.numbers.push(database.id);
            listing.add_to(&mut system, &format!("{}-{}/", database.version, database.id), histories);
            catalogue.systems.push(system);
        }
        for backup in self.0.backup {
            let segments = catalogue.systems.iter().find(|system| system.numbers.contains(&backup.database.id)).map(|it| it.segments);
            match segments.and_then(|segments| backup.into_set(segments)) {
                Some(set) => catalogue.backups.push(set),
                None => catalogue.has_offline_backups = true,
            }
        }
        catalogue.backups.sort_by_key(|backup| backup.stopped_at);
        catalogue
    }

    fn new_system(&self, database: &Database) -> System {
        let is_same_system = |number: u32| self.0.db.iter().any(|other| other.id == number && other.system_id == database.system_id);
        let backups = Vec::from_iter(self.0.backup.iter().filter(|backup| is_same_system(backup.database.id)));
        System {
            id: database.system_id,
            major: database.version.split('.').next().and_then(|major| major.parse().ok()).unwrap_or_default(),
            numbers: Vec::new(),
            segments: segment_size(&backups),
            wal: BTreeMap::new(),
            histories: BTreeMap::new(),
        }
    }
}

/// Returns the WAL segment size, which pgBackRest does not report. Without an annotation, it is inferred from the backups' first segments.
fn segment_size(backups: &[&Backup]) -> Segments {
    let annotated = |backup: &&Backup| Segments::of_size(backup.annotation.as_ref()?.get(annotation::SEGMENT_SIZE)?.parse().ok()?);
    let starts = Vec::from_iter(backups.iter().filter_map(|backup| Some((backup.archive.start.as_ref()?, backup.positions()?.0))));
    let fits = |size: &Segments| starts.iter().all(|(name, lsn)| size.parse(name).is_some_and(|(_, number)| number == size.number(*lsn)));
    let mut sizes = [Segments::DEFAULT].into_iter().chain((20..=30).filter_map(|power| Segments::of_size(1 << power)));
    backups.iter().find_map(annotated).or_else(|| sizes.find(fits)).unwrap_or(Segments::DEFAULT)
}

impl Backup {
    fn positions(&self) -> Option<(Lsn, Lsn)> {
        let span = self.lsn.as_ref()?;
        Some((span.start.parse().ok()?, span.stop.parse().ok()?))
    }

    /// Returns `None` for the backup of a stopped server, which has no position in the archive.
    fn into_set(self, segments: Segments) -> Option<BackupSet> {
        let (timeline, first) = segments.parse(self.archive.start.as_ref()?)?;
        let (_, last) = segments.parse(self.archive.stop.as_ref()?)?;
        let (start, stop) = self.positions().unwrap_or((segments.start(first), segments.start(last + 1)));
        Some(BackupSet {
            label: self.label,
            kind: self.kind,
            system: self.database.id,
            timeline,
            start,
            stop,
            started_at: self.timestamp.start,
            stopped_at: self.timestamp.stop,
            database_bytes: self.info.size,
            repository_bytes: self.info.repository.delta,
            has_page_errors: self.error.unwrap_or_default(),
            annotations: self.annotation.unwrap_or_default(),
        })
    }
}

impl Listing {
    pub(in crate::admin) fn parse(json: &str) -> Result<Self> {
        serde_json::from_str(json).context("cannot read the output of `pgbackrest repo-ls`")
    }

    /// Returns the path and the Unix time of each history file.
    pub(in crate::admin) fn history_files(&self) -> impl Iterator<Item = (&String, i64)> {
        self.0.iter().filter(|(path, _)| path.ends_with(".history")).map(|(path, entry)| (path, entry.time.unwrap_or_default()))
    }

    fn add_to(&self, system: &mut System, directory: &str, histories: &BTreeMap<String, String>) {
        for (path, entry) in self.0.iter().filter(|(path, _)| path.starts_with(directory)) {
            let name = path.rsplit('/').next().unwrap_or_default();
            let archived_at = entry.time.unwrap_or_default();
            if let Some((timeline, text)) = timeline_of(name).zip(histories.get(path)) {
                system.histories.entry(timeline).or_insert_with(|| History { archived_at, lines: history::parse(text) });
            }
            // A segment's file name has its checksum after a hyphen. An interrupted upload leaves a temporary file.
            let segment = name.split_once('-').filter(|_| !name.ends_with(".tmp")).and_then(|(name, _)| system.segments.parse(name));
            if let Some((segment, bytes)) = segment.zip(entry.size.filter(|bytes| *bytes > 0)) {
                system.wal.insert(segment, File { archived_at, bytes });
            }
        }
    }
}
