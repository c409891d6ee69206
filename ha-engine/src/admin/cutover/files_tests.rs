use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use serde_json::json;

use crate::admin::disk::Ledger;
use crate::admin::local::swap;
use crate::admin::local::swap::Places;
use crate::admin::local::{output, tree};
use crate::admin::upgrade::bundle;
use crate::admin::upgrade::bundle::digest_of;
use crate::admin::upgrade::rehearsal::minor_release_hint;
use crate::admin::upgrade::tables::Snapshot;
use crate::postgres::bin_dir_in_use;
use crate::types::page_format::PageFormat;

fn format(checksums: u8) -> PageFormat {
    PageFormat::of_rows([("data_page_checksum_version", checksums.to_string().as_str())].into_iter())
}

/// Creates each of the space-separated `files` with `content`.
fn write(root: &Path, files: &str, content: &str) {
    for path in files.split(' ').map(|file| root.join(file)) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
}

/// Returns the contents of all files below `root`, following links.
fn contents(root: &Path) -> BTreeMap<String, String> {
    let (mut unvisited, mut found) = (vec![root.to_owned()], BTreeMap::new());
    while let Some(path) = unvisited.pop() {
        match fs::read_to_string(&path) {
            Ok(text) => drop(found.insert(path.strip_prefix(root).unwrap().display().to_string(), text)),
            Err(_) => unvisited.extend(tree::entries(&path).unwrap()),
        }
    }
    found
}

#[test]
fn interrupted_exchange_can_be_reversed_or_completed() {
    let root = tempfile::tempdir().unwrap();
    let (root, segment) = (root.path(), "000000010000000000000001");
    let places = Places::of(&root.join("data"));
    write(root, &format!("data/PG_VERSION data/global/pg_control wal/{segment} wal/archive_status/x"), "15");
    symlink(root.join("wal"), root.join("data/pg_wal")).unwrap();
    write(&places.new_data(), &format!("PG_VERSION global/pg_control pg_wal/{segment} pg_wal/archive_status/y"), "18");
    let new = contents(&places.new_data());
    places.stage_wal().unwrap();
    let (before, exchange) = (contents(root), places.exchange(&places.old_data()).unwrap());
    let all = [&[places.plan_disable().unwrap()], &exchange[..]].concat();
    for done in 0..=all.len() {
        swap::apply(&all[..done]).unwrap();
        swap::reverse(&all).and_then(|()| swap::reverse(&all)).unwrap();
        assert_eq!(contents(root), before, "after {done} renames");
    }
    for done in 0..=exchange.len() {
        swap::apply(&exchange[..done]).and_then(|()| swap::apply(&exchange)).unwrap();
        let mut installed = contents(&places.data);
        installed.retain(|path, _| !path.contains("quorate.former"));
        assert_eq!(installed, new, "after {done} renames");
        swap::reverse(&exchange).unwrap();
    }
}

#[test]
fn unpack_links_own_tables_and_rejects_invalid_bundles() {
    let root = tempfile::tempdir().unwrap();
    let [old, new, own, built, file] = ["old", "new", "own", "built", "bundle"].map(|name| root.path().join(name));
    let tables = "base/5/1 base/5/1_fsm base/5/2 base/5/2_init";
    write(&old, &format!("PG_VERSION {tables}"), "15");
    fs::create_dir(old.join("pg_tblspc")).unwrap();
    write(&new, "PG_VERSION base/5/9 postgresql.conf pg_replslot/feed/state", "18");
    tables.split(' ').for_each(|table| fs::hard_link(old.join(table), new.join(table)).unwrap());
    write(&own, "base/5/1 base/5/2_init", "own");
    let digest = bundle::pack(&old, &new, format(1), &file).unwrap();
    bundle::unpack(&own, &built, &format(1), &file, &digest, &0.into()).unwrap();
    assert_eq!(json!(contents(&built)), json!({"PG_VERSION": "18", "base/5/9": "18", "base/5/1": "own", "base/5/2_init": "own"}));

    let other_format = bundle::unpack(&own, &root.path().join("refused"), &format(0), &file, &digest, &0.into()).unwrap_err();
    assert!(other_format.to_string().contains("checksum version"));
    let refusal =
        |digest| bundle::unpack(&own, &root.path().join("refused"), &format(1), &file, digest, &0.into()).unwrap_err().to_string();
    fs::remove_file(own.join("base/5/1")).unwrap();
    assert!(refusal(&digest).contains("cannot link"));
    let escaping = json!({"format": PageFormat::default(), "directories": [], "links": [], "files": [["../outside", 0]]}).to_string();
    fs::write(&file, &escaping).unwrap();
    assert!(refusal(&digest).contains("checksum"));
    assert!(refusal(&digest_of(escaping.as_bytes()).unwrap()).contains("outside the data directory"));
}

#[test]
fn equal_blocks_are_deduplicated_despite_crc_collision() {
    let root = tempfile::tempdir().unwrap();
    let [old, new, built, file] = ["old", "new", "built", "bundle"].map(|name| root.path().join(name));
    write(&old, "PG_VERSION base/1/1", "15");
    fs::create_dir(old.join("pg_tblspc")).unwrap();
    let catalog: String = (0..30_000).map(|number| number.to_string()).collect();
    write(&new, "PG_VERSION", "18");
    write(&new, "base/1/1 base/4/1", &catalog);
    write(&new, "base/5/1", &format!("{catalog}more"));
    write(&new, "pg_wal/1 pg_wal/2", &"\0".repeat(1 << 20));
    let colliding = ["plumless", "buckeroo"];
    assert_eq!(crc32fast::hash(colliding[0].as_bytes()), crc32fast::hash(colliding[1].as_bytes()));
    write(&new, "global/1 global/3", colliding[0]);
    write(&new, "global/2", colliding[1]);
    write(&new, "global/4", "");
    let digest = bundle::pack(&old, &new, format(1), &file).unwrap();
    assert!(digest.bytes < 2 * catalog.len() as u64, "{digest:?}");
    bundle::unpack(&old, &built, &format(1), &file, &digest, &0.into()).unwrap();
    assert!(contents(&built) == contents(&new));

    // Even with a matching checksum, a damaged bundle must neither cause a panic nor produce a truncated file.
    let whole = fs::read(&file).unwrap();
    let first = whole.iter().position(|byte| *byte == b'\n').unwrap() + 1;
    for damaged in [&whole[..whole.len() - 1], &whole[..first + 4], &[&whole[..first], &[0xff; 8], &whole[first + 8..]].concat()] {
        tree::remove(&built).unwrap();
        fs::write(&file, damaged).unwrap();
        assert!(
            bundle::unpack(&old, &built, &format(1), &file, &digest_of(damaged).unwrap(), &0.into())
                .unwrap_err()
                .to_string()
                .contains("cannot unpack")
        );
    }
}

#[test]
fn operator_files_are_carried_over() {
    let (old, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let kept = "backup_daily.sh conf.d/a.conf postgresql.conf quorate.yml server.key";
    write(old.path(), &format!("{kept} PG_VERSION backup_label.old postmaster.opts quorate.store"), "old");
    write(new.path(), "PG_VERSION conf.d/b.conf postgresql.conf recovery.signal", "new");
    tree::carry_over(old.path(), new.path()).unwrap();
    let expected: BTreeMap<_, _> = kept.split(' ').map(|file| (file, "old")).chain([("PG_VERSION", "new")]).collect();
    assert_eq!(json!(contents(new.path())), json!(expected));
}

#[test]
fn outdated_index_list_is_not_carried_over() {
    for new_files in ["PG_VERSION", "PG_VERSION quorate.indexes"] {
        let (old, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        write(old.path(), "PG_VERSION quorate.indexes", "old");
        write(new.path(), new_files, "new");
        let before = contents(new.path());
        tree::carry_over(old.path(), new.path()).unwrap();
        assert_eq!(contents(new.path()), before);
    }
}

#[test]
fn pg_upgrade_warnings_are_listed_once_with_reports() {
    let directory = tempfile::tempdir().unwrap();
    write(directory.path(), "out/rels.txt", "In database: app\n  (oid=16400) public.login_lower\n");
    let output = "Performing Consistency Checks\n-----\nChecking cluster versions           ok\n\
        Checking for objects affected by Unicode update     warning\n\nYour installation contains relations.\n\
        A list of them is in the file:\n    out/rels.txt\nChecking for prepared transactions      ok\n\n\
        If pg_upgrade fails after this point, you must re-initdb\n\n\
        WARNING:  user-defined tablespace locations should not be inside the data directory\n\
        Checking for extension updates      notice\n\nThe file\n    update_extensions.sql\nwill update them.\n\n\
        Upgrade Complete\n\nWARNING:  a mismatch\nHINT:  Rebuild.\nWARNING:  a mismatch\nHINT:  Rebuild.\n";
    assert_eq!(
        output::warnings_of_pg_upgrade(output, directory.path()),
        [
            "pg_upgrade warns: Your installation contains relations. A list of them: In database: app (oid=16400) public.login_lower",
            "pg_upgrade warns: WARNING: user-defined tablespace locations should not be inside the data directory",
            "pg_upgrade warns: WARNING: a mismatch HINT: Rebuild.",
        ]
    );
}

#[test]
fn marker_in_the_released_format_round_trips() {
    let root = tempfile::tempdir().unwrap();
    let data = root.path().join("data");
    let stored = json!({
        "format": 1, "applied": 7, "parked": false, "programs": {"configured": "/15", "major": 18, "directory": "/18"},
        "stage": {
            "id": 8, "outcome": "open", "moves": [{"from": "/a", "to": "/b", "inode": 3}], "volumes": ["/wal"], "versions": [15, 18],
            "hook_ran": true, "former": null,
        },
    });
    write(root.path(), "data.cutover", &stored.to_string());
    let ledger = Ledger::read(&data).unwrap();
    ledger.write(&data).unwrap();
    assert_eq!(contents(root.path())["data.cutover"].parse::<serde_json::Value>().unwrap(), stored);

    Ledger { stage: None, ..ledger }.write(&data).unwrap();
    for (version, configured, used) in [("18", "/15", "/18"), ("18", "/other", "/other"), ("19", "/15", "/15")] {
        write(&data, "PG_VERSION", version);
        assert_eq!(bin_dir_in_use(&data, Path::new(configured)).unwrap(), Path::new(used));
    }
    write(root.path(), "data.cutover", "{");
    assert!(Ledger::read(&data).unwrap_err().contains("data.cutover is damaged"));
}

/// The result is the same after any number of the exchange's renames.
#[test]
fn snapshot_detects_table_writes_and_ignores_catalogs() {
    let root = tempfile::tempdir().unwrap();
    let root = &root.path().canonicalize().unwrap();
    let places = Places::of(&root.join("data"));
    let tables = ["data/base/5/16384", "data/base/5/16384_vm", "data/base/5/2613", "space/PG_15_1/5/16390.1"];
    let catalogs = "data/base/5/1259 data/base/5/2995 data/base/5/17000 data/base/5/pg_internal.init data/base/5/t3_16400";
    write(root, &format!("data/PG_VERSION data/global/pg_control data/pg_tblspc/x {} {catalogs}", tables.join(" ")), "15");
    symlink(root.join("space"), root.join("data/pg_tblspc/16389")).unwrap();
    write(&places.new_data(), "PG_VERSION", "18");
    let volumes = places.volumes();
    Snapshot::take(&places.old_tables(&volumes, 15), ["5/17000".to_owned()].into()).unwrap().save(&places.snapshot()).unwrap();
    let changes = || Snapshot::load(&places.snapshot()).unwrap().unwrap().changes(&places.old_tables(&volumes, 15)).unwrap();
    let exchange = places.exchange(&places.old_data()).unwrap();
    let after_each_rename = |expected: &[&str]| {
        for done in 0..=exchange.len() {
            swap::apply(&exchange[..done]).unwrap();
            assert_eq!(changes(), expected, "after {done} renames");
            swap::reverse(&exchange).unwrap();
        }
    };

    write(root, catalogs, "hint bits");
    fs::hard_link(root.join(tables[0]), places.new_data().join("linked")).unwrap();
    after_each_rename(&[]);

    // PostgreSQL overwrites a page in place, so only the modification time reveals the write.
    fs::File::open(root.join(tables[0])).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    fs::remove_file(root.join(tables[1])).unwrap();
    write(root, &tables[2..].join(" "), "a longer file");
    after_each_rename(&["5/16384", "5/16384_vm", "5/16390.1", "5/2613"]);
}

#[test]
fn hint_appears_only_for_older_target_minor_release() {
    for (old, new, error, expected) in [
        (150_020, 180_006, "", Some("18.6 is an older minor release than 15.20 needs; install 18.7")),
        (150_020, 180_007, "", None),
        (150_018, 180_004, "", None),
        (130_023, 180_001, "", None),
        (180_007, 190_000, "unrecognized parameter", Some("19.0 may be an older minor release than 18.7 needs")),
    ] {
        let hint = minor_release_hint(old, new, error);
        assert!(expected.map_or(hint.is_none(), |text| hint.as_ref().is_some_and(|hint| hint.contains(text))), "{old} {new}: {hint:?}");
    }
}

#[test]
fn server_error_includes_cause_and_omits_statements() {
    let log = "12:00 LOG:  starting archive recovery\n12:00 DETAIL:  routine\nsh: 1: fetch: not found\n\
               12:01 FATAL:  cannot reach https://me:hunter2@host\n12:01 HINT:  Try later.\n12:01 STATEMENT:  SELECT 1";
    assert_eq!(output::errors_in(log), "sh: 1: fetch: not found; FATAL: cannot reach https://***@host; HINT: Try later.");
}

#[test]
fn standby_links_tablespace_renumbered_by_pg_upgrade() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let [old, new, own, built, file] = ["old", "new", "own", "built", "bundle"].map(|name| root.join(name));
    write(root, "old/PG_VERSION old/base/1/1 space/PG_13_1/5/16390", "13");
    write(root, "new/PG_VERSION space/PG_14_1/6/1259", "14");
    write(root, "own/PG_VERSION own-space/PG_13_1/5/16390", "own");
    fs::hard_link(root.join("space/PG_13_1/5/16390"), root.join("space/PG_14_1/6/16390")).unwrap();
    for (data, oid, volume) in [(&old, "16384", "space"), (&new, "16400", "space"), (&own, "16384", "own-space")] {
        fs::create_dir(data.join("pg_tblspc")).unwrap();
        symlink(root.join(volume), data.join("pg_tblspc").join(oid)).unwrap();
    }
    let digest = bundle::pack(&old, &new, format(1), &file).unwrap();
    bundle::unpack(&own, &built, &format(1), &file, &digest, &0.into()).unwrap();
    assert_eq!(fs::read_to_string(built.join("pg_tblspc/16400/PG_14_1/6/16390")).unwrap(), "own");
}
