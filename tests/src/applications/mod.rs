//! Applications on real drivers and pools, with the settings of the manual's page "Connect applications".
//!
//! The programs are in `tests/clients`. Each takes its name and, for each worker, the seconds for which a transaction is silent. A worker
//! repeats one transaction, which inserts `(name, worker, number)` into `commits`. It prints `committed` or `failed`, then the worker,
//! the number and the Unix time in milliseconds.

mod log;
mod site;

use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use store_servers::on_the_path;

pub use self::log::Impact;
pub use self::site::Site;
use crate::manual::Page;

const PAGE: &str = "how-to/connect.md";
const PROGRAMS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/clients");

/// A driver with its pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Driver {
    /// psycopg 3.
    Psycopg,
    /// asyncpg.
    Asyncpg,
    /// pgJDBC with HikariCP.
    Jdbc,
    /// node-postgres.
    NodePostgres,
}

/// How a client reaches the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// With a list of the nodes.
    Direct,
    /// Through HAProxy.
    Haproxy,
    /// Through PgBouncer with a router.
    Router,
}

/// One driver on one route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Application {
    /// Its driver.
    pub driver: Driver,
    /// Its route.
    pub route: Route,
}

impl Application {
    /// The combinations that the manual recommends.
    #[must_use]
    pub fn recommended() -> Vec<Self> {
        let drivers = [Driver::Psycopg, Driver::Asyncpg, Driver::Jdbc, Driver::NodePostgres];
        let proxied = [Route::Haproxy, Route::Router].into_iter().flat_map(|route| drivers.map(|driver| Self { driver, route }));
        [Self { driver: Driver::Psycopg, route: Route::Direct }].into_iter().chain(proxied).collect()
    }

    /// Writes the program and the manual's settings to `directory`. Returns the command that runs it there.
    fn install(self, directory: &Path, prepares_statements: bool) -> Result<String> {
        let (drivers, mut page) = (installed_drivers()?, Page::open(PAGE)?);
        let copy = |program: &str| fs::copy(Path::new(PROGRAMS).join(program), directory.join(program));
        let python = drivers.join("python/bin/python");
        match self.driver {
            Driver::Psycopg | Driver::Asyncpg => {
                let (heading, program) =
                    if self.driver == Driver::Psycopg { ("psycopg 3", "psycopg_client.py") } else { ("asyncpg", "asyncpg_client.py") };
                let settings = page.take(heading)?.text;
                let lines = settings.split_inclusive('\n').filter(|line| !(prepares_statements && line.ends_with("# PgBouncer\n")));
                fs::write(directory.join("settings.py"), String::from_iter(lines))?;
                copy(program)?;
                Ok(format!("exec {} {program}", python.display()))
            }
            Driver::Jdbc => {
                let mut settings = page.take("pgJDBC with HikariCP")?.text;
                if self.route == Route::Haproxy {
                    settings += &page.take("pgJDBC with HikariCP")?.text;
                }
                let main = format!(
                    "import com.zaxxer.hikari.*;\nclass Main {{ public static void main(String[] arguments) {{\n{settings}\
                     Client.run(new HikariDataSource(config), arguments);\n}} }}\n"
                );
                fs::write(directory.join("Main.java"), main)?;
                copy("Client.java")?;
                let (javac, java) = (program("javac")?, program("java")?);
                Ok(format!("export CLASSPATH='.:{}/java/*'; {javac} *.java; exec {java} -XX:TieredStopAtLevel=1 Main", drivers.display()))
            }
            Driver::NodePostgres => {
                fs::write(directory.join("settings.mjs"), page.take("node-postgres")?.text)?;
                std::os::unix::fs::symlink(drivers.join("node_modules"), directory.join("node_modules"))?;
                copy("client.mjs")?;
                Ok(format!("exec {} client.mjs", program("node")?))
            }
        }
    }
}

impl fmt::Display for Application {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let driver = match self.driver {
            Driver::Psycopg => "psycopg",
            Driver::Asyncpg => "asyncpg",
            Driver::Jdbc => "pgJDBC",
            Driver::NodePostgres => "node-postgres",
        };
        f.pad(&format!("{driver}, {}", self.route.name()))
    }
}

impl Route {
    const fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Haproxy => "HAProxy",
            Self::Router => "router",
        }
    }
}

/// Fails with the name of a program that the applications or their routes need, if this machine lacks one.
pub fn ensure_installed() -> Result<()> {
    installed_drivers()?;
    ["javac", "java", "node", "haproxy", "pgbouncer"].into_iter().try_for_each(|name| program(name).map(drop))
}

/// The directory from `scripts/install-servers drivers`.
fn installed_drivers() -> Result<PathBuf> {
    let python = store_servers::program("drivers/python/bin/python", "drivers")?;
    Ok(python.ancestors().nth(3).context("the drivers have no directory")?.to_owned())
}

fn program(name: &str) -> Result<String> {
    let path = on_the_path(name).with_context(|| format!("`{name}` is not installed (hint: `scripts/install-deps drivers`)"))?;
    Ok(path.display().to_string())
}
