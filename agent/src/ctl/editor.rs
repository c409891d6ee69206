//! Runs the user's editor and pager.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::{env, fs, io};

use tempfile::NamedTempFile;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use crate::console::failure::Failure;

/// The environment variables that select and configure the editor and the pager.
#[derive(Clone, Debug, Default)]
pub(super) struct Programs {
    /// `$EDITOR`.
    pub editor: Option<OsString>,
    /// `$PAGER`.
    pub pager: Option<OsString>,
    /// Whether `$LESS` is set, in which case `less` gets no options.
    pub less_is_configured: bool,
    /// Whether `$NO_COLOR` is set, which disables colors.
    pub no_colour: bool,
    /// `$PATH`.
    pub path: Option<OsString>,
}

/// An edited text. Its file is deleted on drop unless it is kept.
#[derive(Debug)]
pub(super) struct Edited {
    /// The text.
    pub text: String,
    file: NamedTempFile,
}

impl Edited {
    /// Keeps the file, so that the user's edits are not lost, and returns its path.
    ///
    /// # Errors
    ///
    /// The temporary file cannot be persisted.
    pub(super) fn keep(self) -> Result<PathBuf, Failure> {
        let kept = self.file.keep().map_err(|error| Failure::error(format!("cannot keep the edited file: {error}")))?;
        Ok(kept.1)
    }
}

impl Programs {
    /// Reads the variables from the environment of this process.
    pub(super) fn of_this_process() -> Self {
        let set = |name: &str| env::var_os(name).filter(|value| !value.is_empty());
        Self {
            editor: set("EDITOR"),
            pager: set("PAGER"),
            less_is_configured: set("LESS").is_some(),
            no_colour: set("NO_COLOR").is_some(),
            path: set("PATH"),
        }
    }

    /// Opens `text` in the editor. Only the user can read the file.
    ///
    /// # Errors
    ///
    /// There is no editor, it fails, or the file cannot be written or read.
    pub(super) async fn edit(&self, text: &str, name_prefix: &str) -> Result<Edited, Failure> {
        let fallback = || ["editor", "vi"].into_iter().find_map(|name| self.find(Path::new(name)));
        let editor = self
            .editor
            .clone()
            .map(PathBuf::from)
            .or_else(fallback)
            .ok_or_else(|| Failure::error("EDITOR environment variable is not set. editor or vi are not available"))?;
        let file_error = |error: io::Error| Failure::error(format!("cannot access the temporary file for editing: {error}"));
        let file = tempfile::Builder::new().prefix(name_prefix).suffix(".yaml").tempfile().map_err(file_error)?;
        fs::write(file.path(), text).map_err(file_error)?;

        let status = Command::new(&editor)
            .arg(file.path())
            .kill_on_drop(true)
            .status()
            .await
            .map_err(|error| Failure::error(format!("cannot start the editor `{}`: {error}", editor.display())))?;
        if !status.success() {
            // As in Python, an exit by signal is reported as the negated signal number.
            let code = status.code().unwrap_or_else(|| -std::os::unix::process::ExitStatusExt::signal(&status).unwrap_or(1));
            return Err(Failure::error(format!("Editor exited with return code {code}")));
        }
        // The editor may have replaced the file.
        let text = fs::read_to_string(file.path()).map_err(file_error)?;
        Ok(Edited { text, file })
    }

    /// Shows `text` through the pager.
    ///
    /// # Errors
    ///
    /// There is no pager, or it cannot be started.
    pub(super) async fn page(&self, text: &str) -> Result<(), Failure> {
        let wanted = self.pager.as_deref().map(PathBuf::from);
        let candidates = wanted.into_iter().chain([PathBuf::from("less"), PathBuf::from("more")]);
        let pager = candidates.into_iter().find_map(|name| self.find(&name)).ok_or_else(|| {
            Failure::error(
                "No pager could be found. Either set PAGER environment variable with your pager or install either \
                 \"less\" or \"more\" in the host.",
            )
        })?;
        let mut command = Command::new(&pager);
        if pager.file_name().is_some_and(|name| name == "less") && !self.less_is_configured {
            command.arg("-FRSX");
        }
        let started = command.stdin(Stdio::piped()).kill_on_drop(true).spawn();
        let mut child = started.map_err(|error| Failure::error(format!("cannot start the pager `{}`: {error}", pager.display())))?;
        if let Some(mut input) = child.stdin.take() {
            // The write fails if the user quits the pager early, which is not an error.
            let _ = input.write_all(text.as_bytes()).await;
        }
        let _ = child.wait().await;
        Ok(())
    }

    /// Finds the executable `name`. A path is used as given; a bare name is searched in `$PATH`.
    fn find(&self, name: &Path) -> Option<PathBuf> {
        which::which_in(name, self.path.as_ref(), env::current_dir().unwrap_or_default()).ok()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::Programs;

    /// Writes a shell script into `directory`, and returns `Programs` with that directory as the whole `$PATH`.
    fn program(directory: &tempfile::TempDir, name: &str, script: &str) -> Programs {
        let path = directory.path().join(name);
        fs::write(&path, format!("#!/bin/sh\n{script}\n")).expect("the directory is writable");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("the test owns the file");
        Programs { path: Some(directory.path().as_os_str().to_owned()), ..Programs::default() }
    }

    /// Must hold: T8-6
    #[tokio::test]
    async fn edited_file_is_private_and_deleted_on_drop() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let programs = program(&directory, "vi", "stat -c '%a %n' \"$1\" > \"$0.saw\" && echo 'b: 2' >> \"$1\"");
        let edited = programs.edit("a: 1\n", "demo-config-").await.expect("the editor succeeds");
        assert_eq!(edited.text, "a: 1\nb: 2\n");

        let recorded = fs::read_to_string(directory.path().join("vi.saw")).expect("the editor ran");
        let (mode, path) = recorded.trim().split_once(' ').expect("mode and path");
        assert_eq!(mode, "600");
        assert!(path.contains("/demo-config-") && path.ends_with(".yaml"), "{path}");
        drop(edited);
        assert!(!std::path::Path::new(path).exists());
    }

    /// Must hold: T8-6
    #[tokio::test]
    async fn edited_file_is_deleted_when_editor_fails() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let programs = program(&directory, "editor", "echo \"$1\" > \"$0.saw\"; exit 3");
        let failure = programs.edit("a: 1\n", "x-").await.map(|_| ()).expect_err("the editor fails");
        assert_eq!(failure.to_string(), "Editor exited with return code 3");
        let recorded = fs::read_to_string(directory.path().join("editor.saw")).expect("the editor ran");
        assert!(!std::path::Path::new(recorded.trim()).exists());
    }

    #[tokio::test]
    async fn missing_editor_or_pager_is_reported() {
        let programs = Programs::default();
        let failure = programs.edit("", "x-").await.map(|_| ()).expect_err("no editor");
        assert_eq!(failure.to_string(), "EDITOR environment variable is not set. editor or vi are not available");
        let failure = programs.page("").await.expect_err("no pager");
        assert!(failure.to_string().starts_with("No pager could be found. Either set PAGER"), "{failure}");
    }

    #[tokio::test]
    async fn less_is_started_with_default_options() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let programs = program(&directory, "less", "(echo \"$@\"; cat) > \"$0.saw\"");
        programs.page("text").await.expect("the pager starts");
        let recorded = fs::read_to_string(directory.path().join("less.saw")).expect("the pager ran");
        assert_eq!(recorded, "-FRSX\ntext");
    }
}
