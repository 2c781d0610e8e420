//! PostgreSQL servers on the hosts of a lab.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use xtask::{setup, step};

use super::Lab;
use crate::traffic::POSTGRES_PORT;

/// Runs the rest of a command line as the user of the database.
///
/// Its System V memory is in an IPC namespace of its own. Otherwise all hosts would share it, and a power cut would leak it.
const AS_POSTGRES: [&str; 6] =
    ["unshare", "--ipc", "setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"];

/// Settings of the database. The small log makes it write checkpoints and recycle files within a round of chaos.
const SETTINGS: [&str; 5] = [
    "--listen_addresses=*",
    "--unix_socket_directories=",
    "--dynamic_shared_memory_type=sysv",
    "--min_wal_size=2MB",
    "--max_wal_size=4MB",
];

impl Lab {
    /// Starts PostgreSQL with a new database on a host. It asks for no password.
    pub fn start_postgres(&self, host: &str) -> Result<()> {
        self.serve_database(host, &self.create_database(host)?)
    }

    /// Starts a streaming replica of the PostgreSQL at `primary` on a host.
    pub fn start_postgres_replica(&self, host: &str, primary: IpAddr) -> Result<()> {
        let directory = self.create_database_directory(host)?;
        let mut copy = self.command_of(host, &command_line("pg_basebackup")?)?;
        copy.args(["--write-recovery-conf", "--checkpoint=fast", "--dbname=sslmode=disable"]);
        step::read(copy.arg(format!("--host={primary}")).arg("--pgdata").arg(&directory))?;
        self.serve_database(host, &directory)
    }

    /// Creates a database for a host in the lab's directory, and returns its path.
    pub(crate) fn create_database(&self, host: &str) -> Result<PathBuf> {
        let directory = self.create_database_directory(host)?;
        let mut initdb = self.command_of(host, &command_line("initdb")?)?;
        step::read(
            initdb.args(["--auth=trust", "--no-locale", "--data-checksums", "--wal-segsize=1"]).arg(&directory),
        )?;
        fs::write(directory.join("pg_hba.conf"), "host all,replication all all trust\n")?;
        Ok(directory)
    }

    fn create_database_directory(&self, host: &str) -> Result<PathBuf> {
        let directory = self.directory.join(format!("{host}-db"));
        step::run(Command::new("install").args(["-d", "-m", "700", "-o", "postgres"]).arg(&directory))?;
        Ok(directory)
    }

    fn serve_database(&self, host: &str, directory: &Path) -> Result<()> {
        let mut postgres = self.command_of(host, &server_command_line(directory)?)?;
        postgres.arg("--max_connections=400");
        self.start_server(host, "postgres", postgres, POSTGRES_PORT)
    }

    fn command_of(&self, host: &str, line: &[String]) -> Result<Command> {
        let mut command = self.host(host)?.command(&line[0]);
        // The user of the database may not enter the current directory.
        command.args(&line[1..]).current_dir("/");
        Ok(command)
    }
}

/// Returns the command line that serves the database in a directory.
pub(crate) fn server_command_line(directory: &Path) -> Result<Vec<String>> {
    let mut line = command_line("postgres")?;
    line.extend(["-D".to_owned(), directory.display().to_string()]);
    line.extend(SETTINGS.map(str::to_owned));
    Ok(line)
}

fn command_line(program: &str) -> Result<Vec<String>> {
    let path = setup::find(program)
        .with_context(|| format!("{program} is missing: run `cargo xtask setup --for standby-chaos`"))?;
    Ok(AS_POSTGRES.into_iter().map(str::to_owned).chain([path.display().to_string()]).collect())
}
