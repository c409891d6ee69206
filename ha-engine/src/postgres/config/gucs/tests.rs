use std::path::{Path, PathBuf};
use std::process::Command;

use super::*;
use crate::postgres::config::parameters;

#[test]
fn every_table_line_parses() {
    for text in [include_str!("table.tsv"), include_str!("exceptions.tsv"), include_str!("recovery.tsv")] {
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let guc = parse_line(line).unwrap_or_else(|| panic!("{line:?}"));
            assert!(guc.from < guc.before, "{line:?}");
            if let Kind::Integer(range) | Kind::Real(range) = &guc.kind {
                let (min, max): (f64, f64) = (range.min.parse().expect(line), range.max.parse().expect(line));
                assert!(min <= max, "{line:?}");
            }
        }
    }
}

#[test]
fn version_ranges_of_definitions_do_not_overlap() {
    for gucs in SERVER.values().chain(RECOVERY.values()) {
        for pair in gucs.windows(2) {
            assert!(pair[0].before <= pair[1].from, "{pair:?}");
        }
    }
}

#[test]
fn lookup_returns_postgresql_15_definitions() {
    let memory = server(150_000, "Work_Mem").expect("every version has it");
    let range = Range { unit: Some("kB"), min: "64", max: "2147483647" };
    assert_eq!(memory.kind, Kind::Integer(range));
    assert!(!memory.postmaster);
    assert!(server(150_000, "shared_buffers").expect("every version has it").postmaster);
    assert!(matches!(&server(150_000, "archive_mode").expect("a known parameter").kind, Kind::Enum(l) if l.contains(&"always")));
    assert!(server(150_000, "DateStyle").is_some() && server(150_000, "datestyle").is_some());
    assert!(server(150_000, "server_version").is_none(), "internal parameters are not settable");
    assert!(server(150_000, "primary_conninfo").is_none(), "recovery parameters have their own table");
    assert!(server(150_000, "no_such_thing").is_none());
}

#[test]
fn definitions_distinguish_minor_releases() {
    let accepts_regress = |version| server(version, "compute_query_id").expect("a known parameter").check("", "regress") == Checked::Kept;
    assert!(!accepts_regress(140_002) && accepts_regress(140_003));
    assert!(server(150_018, "output_plugin_libraries").is_none());
    assert!(server(150_019, "output_plugin_libraries").is_some());
    assert!(server(140_012, "restrict_nonsystem_relation_kind").is_none());
    assert!(server(140_013, "restrict_nonsystem_relation_kind").is_some());
    assert!(server(170_000, "restrict_nonsystem_relation_kind").is_some());
}

#[test]
fn recovery_parameter_context_depends_on_version() {
    let restart = |version, name| recovery(version, name).map(|guc| guc.postmaster);
    assert_eq!(restart(120_000, "primary_conninfo"), Some(true));
    assert_eq!(restart(130_000, "primary_conninfo"), Some(false));
    assert_eq!(restart(130_000, "restore_command"), Some(true));
    assert_eq!(restart(140_000, "restore_command"), Some(false));
    assert_eq!(restart(160_000, "promote_trigger_file"), None);
    assert_eq!(restart(150_000, "standby_mode"), None);
    assert!(is_recovery("Standby_Mode") && is_recovery("restore_command") && !is_recovery("hot_standby"));
}

#[test]
fn values_are_checked_by_type() {
    let check = |name: &str, value: &str| server(150_000, name).expect("a known parameter").check(name, value);
    for (name, value) in [
        ("autovacuum", "Yes"),
        ("work_mem", "64MB"),
        ("work_mem", "64"),
        ("random_page_cost", "1.1"),
        ("archive_mode", "true"),
        ("archive_mode", "Always"),
        ("wal_level", "LOGICAL"),
        ("archive_command", ""),
        ("vacuum_cost_delay", "2500us"),
        ("old_snapshot_threshold", "-1"),
    ] {
        assert_eq!(check(name, value), Checked::Kept, "{name}={value}");
    }
    let dropped = |type_name: &str, name: &str, value: &str| {
        Checked::Dropped(Line::value(format!("Removing {type_name} parameter={name} from the config due to the invalid value={value}")))
    };
    assert_eq!(check("bonjour", "maybe"), dropped("bool", "bonjour", "maybe"));
    assert_eq!(check("log_rotation_age", "bad"), dropped("integer", "log_rotation_age", "bad"));
    assert_eq!(check("work_mem", "64mb"), dropped("integer", "work_mem", "64mb"));
    assert_eq!(check("random_page_cost", "x"), dropped("real", "random_page_cost", "x"));
    assert_eq!(check("archive_mode", "sometimes"), dropped("enum", "archive_mode", "sometimes"));
    assert_eq!(check("wal_level", "on"), dropped("enum", "wal_level", "on"));
}

#[test]
fn out_of_range_numbers_are_clamped() {
    let check = |name: &str, value: &str| server(150_000, name).expect("a known parameter").check(name, value);
    let clamped = |value: &str, text: &str| Checked::Clamped { value: value.to_owned(), line: Line::value(text) };
    assert_eq!(check("work_mem", "1"), clamped("64", "Value=1 of parameter=work_mem is too low, increasing to 64kB"));
    assert_eq!(
        check("max_connections", "999999999"),
        clamped("262143", "Value=999999999 of parameter=max_connections is too big, decreasing to 262143")
    );
    assert_eq!(
        check("checkpoint_completion_target", "1.5"),
        clamped("1", "Value=1.5 of parameter=checkpoint_completion_target is too big, decreasing to 1")
    );
}

#[test]
fn parameter_availability_depends_on_major_version() {
    let facts = [
        ("work_mem", 12, 99),
        ("wal_keep_segments", 12, 13),
        ("wal_keep_size", 13, 99),
        ("max_slot_wal_keep_size", 13, 99),
        ("operator_precedence_warning", 12, 14),
        ("ssl_crl_dir", 14, 99),
        ("stats_temp_directory", 12, 15),
        ("archive_library", 15, 99),
        ("force_parallel_mode", 12, 16),
        ("reserved_connections", 16, 99),
        ("old_snapshot_threshold", 12, 17),
        ("summarize_wal", 17, 99),
        ("ssl_ecdh_curve", 12, 18),
        ("io_method", 18, 99),
    ];
    for (name, first, before) in facts {
        for major in 12..=18 {
            let known = server(major * 10_000, name).is_some();
            assert_eq!(known, (first..before).contains(&major), "{name} in {major}");
        }
    }
}

#[test]
fn valid_values_depend_on_major_version() {
    let kept =
        |major: u32, name: &str, value: &str| server(major * 10_000, name).expect("a known parameter").check(name, value) == Checked::Kept;
    assert!(!kept(14, "wal_compression", "lz4") && kept(15, "wal_compression", "lz4") && kept(15, "wal_compression", "on"));
    assert!(!kept(17, "log_connections", "receipt") && kept(18, "log_connections", "receipt"));
    assert!(!kept(17, "maintenance_work_mem", "512kB") && kept(18, "maintenance_work_mem", "512kB"));
    assert!(kept(12, "max_files_per_process", "30") && !kept(13, "max_files_per_process", "30"));
    assert!(!kept(12, "track_activity_query_size", "200kB") && kept(13, "track_activity_query_size", "200kB"));
    assert!(!kept(14, "compute_query_id", "regress") && kept(15, "compute_query_id", "regress"));
    assert!(!kept(17, "io_combine_limit", "100") && kept(18, "io_combine_limit", "100"));
    assert!(!kept(17, "log_rotation_size", "3GB") && kept(18, "log_rotation_size", "3GB"));
    assert!(kept(15, "recursive_worktable_factor", "1000000"));
}

/// Returns the `postgres` binary of every version that is installed on this machine.
fn installed_servers() -> Vec<PathBuf> {
    let others = std::env::var_os("QUORATE_SERVERS").map_or_else(|| PathBuf::from("/var/tmp/quorate-servers"), PathBuf::from);
    let directories = ["/usr/lib/postgresql".into(), others].into_iter().filter_map(|directory| std::fs::read_dir(directory).ok());
    directories.flatten().flatten().map(|entry| entry.path().join("bin/postgres")).filter(|program| program.is_file()).collect()
}

/// Detects errors in the generated table and changes in new minor releases. No server is started.
#[test]
fn table_matches_installed_servers() {
    let run = |program: &Path, argument: &str| {
        let output = Command::new(program).arg(argument).env("LC_ALL", "C").output().expect("an executable binary");
        String::from_utf8(output.stdout).expect("UTF-8 output")
    };
    for program in installed_servers() {
        let version = parameters::parse_version_output(&run(&program, "--version")).expect("a version");
        for line in run(&program, "--describe-config").lines() {
            let fields: Vec<&str> = line.split('\t').collect();
            let [name, context, _, vartype, _, min, max, ..] = fields[..] else { panic!("{line:?}") };
            // The table lacks build-specific parameters. The agent gets those from --describe-config.
            let Some(guc) = server(version, name) else { continue };
            // A minor release of 17 lowered the minimum of this parameter.
            if name == "maintenance_work_mem" {
                continue;
            }
            let same = |ours: &str, theirs: &str| {
                let [ours, theirs] = [ours, theirs].map(|number| number.parse::<f64>().expect("a number"));
                (ours - theirs).abs() <= theirs.abs() * 1e-5
            };
            let is_match = match &guc.kind {
                Kind::Bool => vartype == "BOOLEAN",
                Kind::Integer(range) => vartype == "INTEGER" && same(range.min, min) && same(range.max, max),
                Kind::Real(range) => vartype == "REAL" && same(range.min, min) && same(range.max, max),
                Kind::Enum(_) => vartype == "ENUM",
                Kind::Text => vartype == "STRING",
            };
            assert!(is_match && guc.postmaster == (context == "postmaster"), "{version}: {line:?} is {guc:?}");
        }
    }
}
