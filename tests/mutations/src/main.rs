//! Mutation testing for the HA loop: breaks one rule at a time and reports which checks fail. `mutations [--seeds FROM..TO] [NAME...]`
//!
//! Prints a table with a row for each variant, and fails if a variant goes undetected, or if the simulation detects too few.
//!
//! "missed" means that only the engine's tests detect the variant, which is expected for some. The X1 checks of a promotion and a restart
//! are repeated just before PostgreSQL acts. Three X20 variants need a free lock beside a valid failsafe lease, which the engine's failsafe
//! model explores. X6 needs a priority list in `synchronous_standby_names` while `/sync` has a quorum.

mod tree;
mod variants;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Output};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use crate::variants::{Harm, VARIANTS, Variant};

/// Timeout of each run in seconds, longer than any run that makes progress. A broken rule can make a test hang.
const TIMEOUT_SECONDS: &str = "600";

/// The percentage of safety-breaking variants that the simulation alone must detect with the default seeds.
const SIMULATED_PERCENT: usize = 80;
const SEEDS: &str = "0..96";

/// The engine's tests as groups of filter arguments, slowest last.
const GROUPS: [&str; 4] = [
    "decide:: types:: --skip properties --skip sync::model --skip exclusion::tests",
    "driver:: --skip store_errors",
    "properties store_errors",
    "sync::model exclusion::tests",
];

/// The executables that detect a broken rule.
struct Detectors {
    /// The engine's unit tests.
    tests: PathBuf,
    /// The cluster simulator, which runs random seeds.
    simulation: PathBuf,
    /// The simulation's scripted integration tests.
    scripts: PathBuf,
    seeds: String,
}

fn main() -> Result<ExitCode> {
    let mut seeds = SEEDS.to_owned();
    let mut names = Vec::new();
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--seeds" => seeds = arguments.next().context("--seeds needs a value, for example 0..20")?,
            name if VARIANTS.iter().any(|variant| variant.name == name) => names.push(argument),
            unknown => {
                let known: Vec<&str> = VARIANTS.iter().map(|variant| variant.name).collect();
                bail!("there is no variant `{unknown}`; there are:\n{}", known.join("\n"));
            }
        }
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize()?;
    let target = std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), PathBuf::from);
    let copy = target.join("mutations");
    tree::copy(&root, &copy)?;
    // Cargo treats the copy as the same project, so in a shared target directory each build would reuse the other's artifacts.
    let programs = copy.join("target");
    let build = |arguments: &[&str], name: &str| build(&copy, &programs, arguments, name);
    let detectors = Detectors {
        tests: build(&["test", "--no-run", "-p", "ha-engine", "--lib"], "ha_engine")?,
        simulation: build(&["build", "--profile", "simulation", "-p", "simulation", "--bins"], "sim")?,
        scripts: build(&["test", "--no-run", "--profile", "simulation", "-p", "simulation", "--test", "integration"], "integration")?,
        seeds,
    };

    let (failed, found) = (detectors.failing_tests("")?, detectors.broken_invariant("")?);
    ensure!(failed.is_empty() && found.is_none(), "something fails although no rule is broken: {failed:?} {found:?}");
    println!("| rule | what is broken | harm | simulation | tests |\n| --- | --- | --- | --- | --- |");
    let (mut missed, mut unsafe_variants, mut simulated) = (0, 0, 0);
    for Variant { name, rule, fault, harm, .. } in
        VARIANTS.iter().filter(|variant| names.is_empty() || names.iter().any(|name| name == variant.name))
    {
        if let Harm::FakedProof(script) = harm {
            let found = detectors.invariant_broken_in(script, name)?;
            missed += usize::from(found.is_none());
            println!("| {rule} | {fault} | safety | {} | `{script}` |", found.as_deref().unwrap_or("missed"));
            continue;
        }
        if let Harm::WithinLimit(script) = harm {
            let is_detected = !detectors.run_script(script, name)?.status.success();
            missed += usize::from(!is_detected);
            println!("| {rule} | {fault} | avoidable loss | {} | `{script}` |", if is_detected { "script" } else { "missed" });
            continue;
        }
        let failed = detectors.failing_tests(name)?;
        // The simulation runs all its seeds when it finds nothing, so it runs only for the variants that break safety.
        let found = if *harm == Harm::Safety { detectors.broken_invariant(name)? } else { None };
        unsafe_variants += usize::from(*harm == Harm::Safety);
        simulated += usize::from(found.as_ref().is_some_and(|invariant| invariant.starts_with("SAF")));
        let (harm, otherwise) = match harm {
            Harm::Safety | Harm::FakedProof(_) | Harm::WithinLimit(_) => ("safety".to_owned(), "missed"),
            Harm::CoveredBy(other) => (format!("covered by {other}"), "–"),
            Harm::Availability => ("availability".to_owned(), "–"),
        };
        let tests = match failed.as_slice() {
            [] => "–".to_owned(),
            [one] => format!("`{one}`"),
            [first, others @ ..] => format!("`{first}` and {} more", others.len()),
        };
        if failed.is_empty() && found.is_none() {
            missed += 1;
        }
        println!("| {rule} | {fault} | {harm} | {} | {tests} |", found.as_deref().unwrap_or(otherwise));
    }
    println!("\nThe simulation finds a broken safety invariant for {simulated} of the {unsafe_variants} variants that harm safety.");
    if missed > 0 {
        eprintln!("{missed} of them were not noticed");
        return Ok(ExitCode::FAILURE);
    }
    if names.is_empty() && detectors.seeds == SEEDS && simulated * 100 < unsafe_variants * SIMULATED_PERCENT {
        eprintln!("that is less than {SIMULATED_PERCENT}%: add an incident for a missed variant to tests/sim/src/scenario/incidents.rs");
        return Ok(ExitCode::FAILURE);
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs cargo with `arguments` in the copy, and returns the path of the executable target `name`.
fn build(copy: &Path, target: &Path, arguments: &[&str], name: &str) -> Result<PathBuf> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = Command::new(cargo)
        .args(arguments)
        .arg("--message-format=json-render-diagnostics")
        .current_dir(copy)
        .env("CARGO_TARGET_DIR", target)
        .output()?;
    // Warnings are shown only on failure: they concern code that the switches leave unused.
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{stderr}\nthe copy in {} does not compile", copy.display());
    let messages = String::from_utf8(output.stdout)?;
    let program = messages.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()).find_map(|message| {
        let is_target = message.pointer("/target/name").and_then(Value::as_str) == Some(name);
        message.get("executable").and_then(Value::as_str).filter(|_| is_target).map(PathBuf::from)
    });
    program.with_context(|| format!("cargo does not say where {name} is"))
}

fn run(program: &Path, arguments: &[&str], variant: &str) -> Result<Output> {
    let output = Command::new("timeout")
        .args([TIMEOUT_SECONDS.as_ref(), program.as_os_str()])
        .args(arguments)
        .env(tree::VARIANT_ENV, variant)
        .output();
    output.with_context(|| program.display().to_string())
}

impl Detectors {
    /// Returns the failing engine tests of the first group that has any.
    fn failing_tests(&self, variant: &str) -> Result<Vec<String>> {
        for group in GROUPS {
            let failed = self.failing_among(&group.split(' ').collect::<Vec<_>>(), variant)?;
            if !failed.is_empty() {
                return Ok(failed);
            }
        }
        Ok(Vec::new())
    }

    fn failing_among(&self, selected: &[&str], variant: &str) -> Result<Vec<String>> {
        let output = run(&self.tests, selected, variant)?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        let failed = stdout.lines().filter_map(|line| line.strip_prefix("test ")?.strip_suffix(" ... FAILED"));
        let mut failed: Vec<String> = failed.map(|path| path.rsplit("::").next().unwrap_or(path).to_owned()).collect();
        failed.sort();
        if failed.is_empty() && !output.status.success() {
            failed.push("a test that does not end".to_owned());
        }
        Ok(failed)
    }

    fn run_script(&self, script: &str, variant: &str) -> Result<Output> {
        ensure!(run(&self.scripts, &[script], "")?.status.success(), "`{script}` fails although no rule is broken");
        run(&self.scripts, &[script], variant)
    }

    /// Returns the safety invariant that `script` violates under `variant`.
    fn invariant_broken_in(&self, script: &str, variant: &str) -> Result<Option<String>> {
        let output = self.run_script(script, variant)?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        Ok(stdout.split([' ', ':', '\n']).find(|word| word.starts_with("SAF")).map(str::to_owned))
    }

    /// Returns the first safety invariant that a history violates, or else the first liveness invariant. Logs the history's seed.
    fn broken_invariant(&self, variant: &str) -> Result<Option<String>> {
        let output = run(&self.simulation, &["--seeds", &self.seeds, "--minutes", "1", "--until-unsafe", "--no-shrink"], variant)?;
        if output.status.success() {
            return Ok(None);
        }
        // `seed 5, mode async: 123.450: SAF2: the lock of a is gone`
        let stderr = String::from_utf8_lossy(&output.stderr);
        let Some(line) = stderr.lines().find(|line| line.contains("SAF")).or_else(|| stderr.lines().find(|line| line.starts_with("seed ")))
        else {
            return Ok(Some("a history that does not end".to_owned()));
        };
        eprintln!("{variant}: {line}");
        let invariant = line.split([' ', ':']).find(|word| word.starts_with("SAF") || word.starts_with("LIV"));
        Ok(Some(invariant.unwrap_or("LIV6").to_owned()))
    }
}
