//! What `quorate` does with a configuration instead of running it: checking it, and writing one.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::ExitCode;

use dcs_core::registry::Registry;

use super::env::Environment;
use super::generate::running::{self, RunningServer};
use super::generate::{Host, laid_over, sample, this_host};
use super::local::LocalConfig;
use super::validate::{self, ValidateOptions};
use crate::ctl::prompt::{Console, StandardInput};

/// `--validate-config`: every finding on stderr, one line each. Exit status 0 if there is none, and then, if `print` is
/// set, the merged local configuration on stdout.
pub fn validate_config(path: Option<&Path>, environment: Environment, options: ValidateOptions, print: bool) -> ExitCode {
    validate_config_with(crate::builtin_stores(), path, environment, options, print)
}

/// The same for a program with the stores of `registry`.
pub(crate) fn validate_config_with(
    registry: Registry,
    path: Option<&Path>,
    environment: Environment,
    options: ValidateOptions,
    print: bool,
) -> ExitCode {
    let local = match LocalConfig::load_unchecked(path, environment) {
        Ok(local) => local.with_registry(registry),
        Err(error) => return failed(&error.to_string()),
    };
    let findings = validate::validate(&local, options);
    if !findings.is_empty() {
        return failed(&findings.join("\n"));
    }
    match print.then(|| io::stdout().write_all(validate::printed(&local).as_bytes())) {
        Some(Err(error)) => failed(&error.to_string()),
        _ => ExitCode::SUCCESS,
    }
}

/// `--generate-sample-config`: into the file `output`, or on stdout.
pub fn generate_sample_config(output: Option<&Path>, environment: &Environment) -> ExitCode {
    let environment = match laid_over(environment) {
        Ok(environment) => environment,
        Err(error) => return failed(&error.to_string()),
    };
    let host = host();
    // The variables are laid over it, and there may be passwords among them.
    let mode = if environment.tree().is_empty() { 0o666 } else { 0o600 };
    match sample::installed_major(&environment) {
        Ok(major) => write(output, mode, &sample::sample(host.as_ref(), major, &environment)),
        Err(error) => failed(&error),
    }
}

/// `--generate-config`: the configuration of a server that runs on this machine, into the file `output`, or on stdout. `dsn` says
/// how to connect to it as a superuser.
pub fn generate_config(output: Option<&Path>, dsn: Option<&str>, environment: &Environment) -> ExitCode {
    let environment = match laid_over(environment) {
        Ok(environment) => environment,
        Err(error) => return failed(&error.to_string()),
    };
    let host = host();
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return failed(&format!("the asynchronous runtime cannot be started: {error}")),
    };
    let variable = |name: &str| std::env::var(name).ok();
    // The configuration goes to stdout.
    let mut console = Console::new(Box::new(io::stderr()), false, Box::new(StandardInput));
    let ask = async |prompt: &str| console.unseen_answer(prompt).await.ok();
    let found = runtime.block_on(RunningServer::find(dsn, &environment, variable, ask));
    // An answer that nobody gives must not hold up the end.
    runtime.shutdown_background();
    match found {
        // The superuser's password is in it.
        Ok(server) => write(output, 0o600, &running::configuration(host.as_ref(), &environment, &server)),
        Err(error) => failed(&error),
    }
}

/// This machine; a warning if it does not know its address.
fn host() -> Option<Host> {
    let (host, warning) = this_host();
    if let Some(line) = warning {
        let _ = writeln!(io::stderr(), "{line}");
    }
    host
}

/// Writes to stdout, or to a file, which is made with `mode` less the umask. One that is there already is closed to others if `mode` is.
fn write(output: Option<&Path>, mode: u32, text: &str) -> ExitCode {
    let written = match output {
        None => io::stdout().write_all(text.as_bytes()),
        Some(path) => path
            .parent()
            .map_or(Ok(()), fs::create_dir_all)
            .and_then(|()| {
                let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(path)?;
                if mode & 0o077 == 0 {
                    file.set_permissions(fs::Permissions::from_mode(mode))?;
                }
                file.write_all(text.as_bytes())
            })
            .map_err(|error| io::Error::new(error.kind(), format!("`{}` can't be written: {error}", path.display()))),
    };
    match written {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => failed(&error.to_string()),
    }
}

fn failed(message: &str) -> ExitCode {
    let _ = writeln!(io::stderr(), "{message}");
    ExitCode::FAILURE
}
