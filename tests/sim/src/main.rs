//! Runs scenarios: `sim [--seeds FROM..TO] [--mode async|on|strict|quorum|all] [--minutes N] [--history]
//! [--no-shrink] [--twice] [--operations] [--until-failure | --until-unsafe]`.

use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use simulation::{Exemption, MODES, Mode, Scenario, run_until, shrink};
use tokio::time::Instant;

struct Options {
    from: u64,
    to: u64,
    modes: Vec<Mode>,
    span: Duration,
    history: bool,
    shrinks: bool,
    /// Runs every history twice, and fails if the two runs differ.
    twice: bool,
    /// Runs only the seeds that have an upgrade or a restore.
    only_operations: bool,
    /// The run ends at the first violation that contains this text.
    until: Option<&'static str>,
}

impl Options {
    fn scenario(&self, seed: u64, mode: Mode) -> Scenario {
        Scenario::random(seed, mode, self.span)
    }
}

fn options() -> Result<Options, String> {
    let mut options = Options {
        from: 0,
        to: 100,
        modes: MODES.to_vec(),
        span: Duration::from_secs(300),
        history: false,
        shrinks: true,
        twice: false,
        only_operations: false,
        until: None,
    };
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        let mut value = || arguments.next().ok_or_else(|| format!("{argument} needs a value"));
        let number = |text: &str| text.parse::<u64>().map_err(|_| format!("`{text}` is not a number"));
        match argument.as_str() {
            "--seeds" => {
                let text = value()?;
                (options.from, options.to) = match text.split_once("..") {
                    Some((from, to)) => (number(from)?, number(to)?),
                    None => (0, number(&text)?),
                };
            }
            "--mode" => {
                let text = value()?;
                if text != "all" {
                    options.modes.retain(|mode| mode.to_string() == text);
                }
                if options.modes.is_empty() {
                    return Err(format!("there is no mode `{text}`"));
                }
            }
            "--minutes" => options.span = Duration::from_secs(60 * number(&value()?)?),
            "--twice" => options.twice = true,
            "--operations" => options.only_operations = true,
            "--history" => options.history = true,
            "--until-failure" => options.until = Some(""),
            "--until-unsafe" => options.until = Some("SAF"),
            "--no-shrink" => options.shrinks = false,
            _ => return Err(format!("`{argument}` is unknown")),
        }
    }
    Ok(options)
}

fn main() -> ExitCode {
    let options = match options() {
        Ok(options) => options,
        Err(problem) => {
            eprintln!("{problem}");
            return ExitCode::from(2);
        }
    };
    let mut jobs: Vec<(u64, Mode)> =
        (options.from..options.to).flat_map(|seed| options.modes.iter().map(move |mode| (seed, *mode))).collect();
    jobs.retain(|(seed, mode)| !options.only_operations || options.scenario(*seed, *mode).has_operation());
    let (next, done) = (AtomicU64::new(0), AtomicBool::new(false));
    let exempted = Mutex::new(Vec::new());
    let failed = Mutex::new(Vec::new());
    let (seconds, acknowledged, promotions) = (AtomicU64::new(0), AtomicU64::new(0), AtomicU64::new(0));
    let began = Instant::now();
    println!("Seeds {}..{}", options.from, options.to);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    let Some((seed, mode)) = usize::try_from(index).ok().and_then(|index| jobs.get(index)) else { return };
                    let scenario = options.scenario(*seed, *mode);
                    let mut outcome = run_until(&scenario, options.history, options.until);
                    if options.twice && run_until(&scenario, false, options.until).hash != outcome.hash {
                        outcome.violations.push("SAF22: a second run has another history".to_owned());
                    }
                    seconds.fetch_add(outcome.took.as_secs(), Ordering::Relaxed);
                    acknowledged.fetch_add(outcome.acknowledged.len() as u64, Ordering::Relaxed);
                    promotions.fetch_add(outcome.promotions.len() as u64, Ordering::Relaxed);
                    if let Ok(mut exempted) = exempted.lock() {
                        exempted.extend(outcome.exemptions);
                    }
                    if options.history {
                        println!("{scenario}\n{}", outcome.history.join("\n"));
                    }
                    if !outcome.violations.is_empty() {
                        eprintln!("seed {seed}, mode {mode}: {}", outcome.violations.join("\n    "));
                        let ends_run =
                            options.until.is_some_and(|text| outcome.violations.iter().any(|violation| violation.contains(text)));
                        done.fetch_or(ends_run, Ordering::Relaxed);
                        if let Ok(mut failed) = failed.lock() {
                            failed.push((*seed, *mode));
                        }
                    }
                }
            });
        }
    });
    let mut failed = failed.into_inner().unwrap_or_default();
    failed.sort_by_key(|(seed, mode)| (*seed, mode.to_string()));
    let exempted = exempted.into_inner().unwrap_or_default();
    println!("Histories in which each exemption suppressed a finding, and its limit in docs/explanation/guarantees.md:");
    for exemption in Exemption::ALL {
        let count = exempted.iter().filter(|used| *used == exemption).count();
        println!("{count:>7} {:<22} {}", format!("{exemption:?}"), exemption.limit());
    }
    println!(
        "{} histories, {:.1} simulated hours, {} rows acknowledged, {} promotions; {} failed; took {} s",
        jobs.len(),
        seconds.into_inner() as f64 / 3600.0,
        acknowledged.into_inner(),
        promotions.into_inner(),
        failed.len(),
        began.elapsed().as_secs()
    );
    let Some((seed, mode)) = failed.first() else { return ExitCode::SUCCESS };
    if options.shrinks {
        let (smallest, outcome) = shrink(&options.scenario(*seed, *mode));
        println!("shrunk: {smallest}");
        println!("{}", outcome.history.join("\n"));
        println!("{}", outcome.violations.join("\n"));
    }
    ExitCode::FAILURE
}
