//! The `quorate` options that validate or generate a configuration.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::ExitCode;

use dcs_core::registry::Registry;

use super::env::Environment;
use super::generate::running::{self, RunningServer};
use super::generate::{Host, sample, this_host, with_effective_overrides};
use super::local::LocalConfig;
use super::validate::{self, ValidateOptions};
use crate::console::prompt::{Console, StandardInput};

/// Runs `--validate-config`: prints one line per finding on stderr. If there are none, returns status 0 and, if `print` is set, prints the
/// merged local configuration on stdout.
pub(crate) fn validate_config(
    registry: Registry,
    path: Option<&Path>,
    environment: Environment,
    options: ValidateOptions,
    print: bool,
) -> ExitCode {
    let local = match LocalConfig::load_unchecked(path, environment) {
        Ok(local) => local.with_registry(registry),
        Err(error) => return report_failure(&error.to_string()),
    };
    // Patroni accepts such files, so they do not affect the exit status.
    for warning in local.repeated_keys() {
        let _ = writeln!(io::stderr(), "warning: {warning}");
    }
    let findings = validate::validate(&local, options);
    if !findings.is_empty() {
        return report_failure(&findings.join("\n"));
    }
    match print.then(|| io::stdout().write_all(validate::printed(&local).as_bytes())) {
        Some(Err(error)) => report_failure(&error.to_string()),
        _ => ExitCode::SUCCESS,
    }
}

/// Runs `--generate-sample-config`: writes the sample to `output`, or to stdout.
pub(crate) fn generate_sample_config(output: Option<&Path>, environment: &Environment) -> ExitCode {
    let environment = match with_effective_overrides(environment) {
        Ok(environment) => environment,
        Err(error) => return report_failure(&error.to_string()),
    };
    let host = host();
    // The environment is applied to the sample and may contain passwords.
    let mode = if environment.tree().is_empty() { 0o666 } else { 0o600 };
    match sample::installed_major(&environment) {
        Ok(major) => write(output, mode, &sample::sample(host.as_ref(), major, &environment)),
        Err(error) => report_failure(&error),
    }
}

/// Runs `--generate-config`: writes a configuration for a running local server to `output`, or to stdout. `dsn` is the superuser's
/// connection string.
pub(crate) fn generate_config(output: Option<&Path>, dsn: Option<&str>, environment: &Environment) -> ExitCode {
    let environment = match with_effective_overrides(environment) {
        Ok(environment) => environment,
        Err(error) => return report_failure(&error.to_string()),
    };
    let host = host();
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return report_failure(&format!("cannot start the async runtime: {error}")),
    };
    let variable = |name: &str| std::env::var(name).ok();
    // Prompt on stderr, because the configuration may go to stdout.
    let mut console = Console::new(Box::new(io::stderr()), false, Box::new(StandardInput));
    let prompt_password = async |prompt: &str| console.unseen_answer(prompt).await.ok();
    let found = runtime.block_on(RunningServer::find(dsn, &environment, variable, prompt_password));
    // A prompt that still waits for input must not block the exit.
    runtime.shutdown_background();
    match found {
        // The file contains the superuser's password.
        Ok(server) => write(output, 0o600, &running::configuration(host.as_ref(), &environment, &server)),
        Err(error) => report_failure(&error),
    }
}

/// Returns this host's name and address. Prints a warning if the address cannot be resolved.
fn host() -> Option<Host> {
    let (host, warning) = this_host();
    if let Some(line) = warning {
        let _ = writeln!(io::stderr(), "{line}");
    }
    host
}

/// Writes to stdout, or to a file created with `mode` less the umask. If `mode` denies access to others, an existing file is restricted
/// too.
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
            .map_err(|error| io::Error::new(error.kind(), format!("cannot write `{}`: {error}", path.display()))),
    };
    match written {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => report_failure(&error.to_string()),
    }
}

fn report_failure(message: &str) -> ExitCode {
    let _ = writeln!(io::stderr(), "{message}");
    ExitCode::FAILURE
}
