//! `pki`: join tokens, and the certificates by which agents identify each other.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Result, ensure};
use clap::Subcommand;
use redirector_transport::pki;
use redirector_transport::pki::Certificate;
use redirector_types::node::NodeId;
use serde::Serialize;

use super::outcome::{Outcome, WithOutput};
use super::output::{Output, cell, cells};
use super::rotate_keys::RotateKeys;
use super::setup::NewToken;

const HEADER: &str = "FILE [SUBJECT] NODE CLUSTER [NOT-BEFORE] NOT-AFTER STATE [SHA-256]";

#[derive(Debug, Subcommand)]
pub(super) enum Pki {
    /// Print the command by which a host joins, with a new join token.
    Token(WithOutput<NewToken>),
    /// Replace the CA, all certificates, the heartbeat key and the join tokens, without an interruption.
    Rotate(WithOutput<RotateKeys>),
    /// Create a CA for files that are written by hand: ca.crt, which every node needs, and ca.key, which no node needs.
    Init(WithOutput<NewAuthority>),
    /// Issue or renew a node's certificate: node-NAME.crt and node-NAME.key.
    Issue(WithOutput<NewCertificate>),
    /// Show the node, validity and fingerprint of certificates.
    Show {
        /// Certificates in PEM format.
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
        #[command(flatten)]
        output: Output,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct NewAuthority {
    /// Directory for the CA's files.
    #[arg(long)]
    dir: PathBuf,
    /// The cluster's id, as in [cluster].
    #[arg(long, value_name = "ID")]
    cluster: u32,
    /// Replace an existing CA. All certificates that it has issued become invalid.
    #[arg(long)]
    force: bool,
}

#[derive(Debug, clap::Args)]
pub(super) struct NewCertificate {
    /// Directory with the CA's files.
    #[arg(long)]
    dir: PathBuf,
    /// The name of the node or witness, as in its [[member]] or [[witness]].
    #[arg(long, value_name = "NAME")]
    node: String,
    /// Directory for the node's files [default: the CA's directory].
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// How long the certificate is valid, in whole days.
    #[arg(long = "valid-for", value_name = "TIME", default_value = "365d", value_parser = days)]
    days: u32,
}

impl NewAuthority {
    fn run(self, outcome: &mut Outcome) -> Result<()> {
        let Self { dir, cluster, force } = self;
        let issued = pki::init(&dir, cluster, force)?;
        print_files(&issued, outcome);
        println!("keep {} secret: it allows anyone to act as any node of cluster {cluster}", issued.key.display());
        Ok(())
    }
}

impl NewCertificate {
    fn run(self, outcome: &mut Outcome) -> Result<()> {
        let Self { dir, node, out, days } = self;
        print_files(&pki::issue(&dir, &node, out.as_deref().unwrap_or(&dir), days)?, outcome);
        Ok(())
    }
}

impl Pki {
    pub(super) fn run(self) -> Result<()> {
        match self {
            Self::Token(command) => command.run(NewToken::run),
            Self::Rotate(command) => command.run(RotateKeys::run),
            Self::Init(command) => command.run(NewAuthority::run),
            Self::Issue(command) => command.run(NewCertificate::run),
            Self::Show { files, output } => {
                let now = SystemTime::now();
                let mut lines = Vec::new();
                for file in &files {
                    lines.extend(
                        Certificate::read(file)?.iter().map(|certificate| CertificateRow::new(file, certificate, now)),
                    );
                }
                output.list(HEADER, lines, CertificateRow::cells)
            }
        }
    }
}

/// Reads a time as a number of days.
fn days(text: &str) -> Result<u32> {
    const DAY_S: u64 = 24 * 3600;
    let seconds = redirector_config::parse_duration(text)?.as_secs();
    ensure!(seconds.is_multiple_of(DAY_S), "write whole days, such as 365d");
    Ok(u32::try_from(seconds / DAY_S)?)
}

fn print_files(issued: &pki::Issued, outcome: &mut Outcome) {
    let files = [&issued.certificate, &issued.key].map(|file| file.display().to_string());
    println!("wrote {}", files.join(" and "));
    outcome.changed = true;
    outcome.set("files", files.to_vec());
}

/// A certificate in the list.
#[derive(Debug, Serialize)]
struct CertificateRow {
    file: String,
    subject: String,
    issuer: String,
    authority: bool,
    node: Option<NodeId>,
    cluster: Option<u32>,
    not_before: String,
    not_after: String,
    state: &'static str,
    fingerprint: String,
}

impl CertificateRow {
    fn new(file: &Path, certificate: &Certificate, now: SystemTime) -> Self {
        Self {
            file: file.display().to_string(),
            subject: certificate.subject.clone(),
            issuer: certificate.issuer.clone(),
            authority: certificate.authority,
            node: certificate.node.map(|name| name.node),
            cluster: certificate.cluster,
            not_before: humantime::format_rfc3339_seconds(certificate.not_before).to_string(),
            not_after: humantime::format_rfc3339_seconds(certificate.not_after).to_string(),
            state: match certificate.is_valid_at(now) {
                true => "valid",
                false if now < certificate.not_before => "not yet",
                false => "expired",
            },
            fingerprint: certificate.fingerprint_text(),
        }
    }

    fn cells(&self) -> Vec<String> {
        let Self { file, subject, not_before, not_after, state, fingerprint, .. } = self;
        let node = if self.authority { "ca".to_owned() } else { cell(self.node) };
        cells![file, subject, node, cell(self.cluster), not_before, not_after, state, fingerprint]
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn certificate_is_listed_with_validity_and_fingerprint() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let certificate = Certificate {
            key: redirector_policy::access::KeyHash([0; 32]),
            subject: "CN=one".to_owned(),
            issuer: "CN=ca".to_owned(),
            node: Some(pki::NodeName { node: NodeId(1), cluster: 7 }),
            cluster: Some(7),
            authority: false,
            not_before: at(100),
            not_after: at(200),
            fingerprint: [0xab; 32],
        };
        let line = |now| CertificateRow::new(Path::new("one.crt"), &certificate, at(now));
        assert_eq!([99, 100, 200, 201].map(|now| line(now).state), ["not yet", "valid", "valid", "expired"]);
        let fingerprint = ["ab"; 32].join(":");
        let cells =
            ["one.crt", "CN=one", "1", "7", "1970-01-01T00:01:40Z", "1970-01-01T00:03:20Z", "valid", &fingerprint];
        assert_eq!(line(150).cells(), cells);
        let json = serde_json::to_value(line(150)).unwrap();
        assert_eq!((&json["node"], &json["issuer"], &json["authority"]), (&1.into(), &"CN=ca".into(), &false.into()));
    }
}
