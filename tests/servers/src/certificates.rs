//! Test certificates, generated with the `openssl` commands that an operator would use.

use std::path::{Path, PathBuf};
use std::process::Command;

/// A certificate and its key.
#[derive(Clone, Debug)]
pub struct Files {
    /// The path of the certificate.
    pub cert: PathBuf,
    /// The path of the private key.
    pub key: PathBuf,
}

impl Files {
    /// Returns the same certificate with a copy of the key that is encrypted with `password`.
    ///
    /// # Panics
    ///
    /// `openssl` fails.
    #[must_use]
    pub fn encrypted(self, password: &str) -> Self {
        let key = self.key.with_extension("encrypted");
        openssl(&[&["pkcs8", "-topk8", "-passout", &format!("pass:{password}"), "-in", text(&self.key), "-out", text(&key)]]);
        Self { key, ..self }
    }
}

/// A temporary directory in which certificates are generated.
#[derive(Debug)]
pub struct CertificateDir(tempfile::TempDir);

impl CertificateDir {
    /// Creates the directory. Returns `None` if `openssl` is not installed.
    ///
    /// # Panics
    ///
    /// The temporary directory cannot be created.
    #[must_use]
    pub fn open() -> Option<Self> {
        super::on_the_path("openssl")?;
        Some(Self(tempfile::tempdir().expect("a directory")))
    }

    /// Returns the path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.0.path()
    }

    fn files(&self, name: &str) -> Files {
        Files { cert: self.path().join(format!("{name}.crt")), key: self.path().join(format!("{name}.key")) }
    }

    /// Generates a self-signed certificate with `openssl req -x509`. It can serve as a CA, server and client certificate.
    ///
    /// # Panics
    ///
    /// `openssl` fails.
    #[must_use]
    pub fn self_signed(&self, name: &str, alternative_names: &str) -> Files {
        let files = self.files(name);
        let names = format!("subjectAltName={alternative_names}");
        openssl(&[
            &["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "10", "-subj", &format!("/CN={name}")],
            &["-addext", &names, "-keyout", text(&files.key), "-out", text(&files.cert)][..],
        ]);
        files
    }

    /// Generates a server and client certificate signed by `authority`.
    ///
    /// # Panics
    ///
    /// `openssl` fails.
    #[must_use]
    pub fn signed_by(&self, authority: &Files, name: &str, alternative_names: &str, days: &str) -> Files {
        let files = self.files(name);
        let (request, extensions) = (self.path().join(format!("{name}.csr")), self.path().join(format!("{name}.ext")));
        let usage = "extendedKeyUsage=serverAuth,clientAuth\nkeyUsage=digitalSignature,keyEncipherment\n";
        std::fs::write(&extensions, format!("subjectAltName={alternative_names}\n{usage}")).expect("a file");
        openssl(&[
            &["req", "-newkey", "rsa:2048", "-nodes", "-subj", &format!("/CN={name}")],
            &["-keyout", text(&files.key), "-out", text(&request)][..],
        ]);
        openssl(&[
            &["x509", "-req", "-in", text(&request), "-CA", text(&authority.cert), "-CAkey", text(&authority.key)],
            &["-CAcreateserial", "-days", days, "-extfile", text(&extensions), "-out", text(&files.cert)][..],
        ]);
        files
    }
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a path of our own making")
}

fn openssl(arguments: &[&[&str]]) {
    let output = Command::new("openssl").args(arguments.concat()).output().expect("openssl runs");
    assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
}
