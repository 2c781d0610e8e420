//! `pki token`: prints the command by which a host joins.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use redirector_config::Config;
use redirector_transport::pki;
use redirector_transport::pki::{Authority, MemberRole, Token};

use super::files::DEFAULT_PORT;
use crate::cli::outcome::Outcome;
use crate::cli::output;
use crate::cli::target::NodeArgs;

/// Longest validity of a join token. It is limited because a host that joins as a node gets all keys of the cluster.
const VALIDITY_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// The flag of commands that make join tokens.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct Validity {
    /// How long a join token is valid, at most 30d.
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = validity)]
    valid_for: Duration,
}

fn validity(text: &str) -> Result<Duration> {
    let time = redirector_config::parse_duration(text)?;
    ensure!(time <= VALIDITY_MAX, "write at most 30d");
    Ok(time)
}

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct NewToken {
    /// Make a join token with which one host can become a witness.
    #[arg(long)]
    witness: bool,
    #[command(flatten)]
    validity: Validity,
    /// Revoke all join tokens that this node has made, instead of making one.
    #[arg(long, conflicts_with_all = ["witness", "valid_for"])]
    revoke: bool,
    #[command(flatten)]
    node: NodeArgs,
}

impl NewToken {
    pub(in crate::cli) fn run(self, outcome: &mut Outcome) -> Result<()> {
        let config = self.node.config()?;
        if self.revoke {
            outcome.changed = pki::revoke_tokens(&config.node.data_dir)?;
            return output::print(format!("all tokens of {} are revoked\n", config.node.name));
        }
        let role = if self.witness { MemberRole::Witness } else { MemberRole::Node };
        let Invitation { server, token, command } = invite(&config, role, self.validity)?;
        outcome.set("server", server);
        outcome.set("token", token);
        print_secret(format!("{command}\n"))
    }
}

/// What a host needs to join through this node.
struct Invitation {
    /// The address of this node, as `join` takes it.
    server: String,
    token: String,
    /// The `join` command with both.
    command: String,
}

/// Makes a new join token.
fn invite(config: &Config, role: MemberRole, validity: Validity) -> Result<Invitation> {
    let cluster = &config.cluster;
    let own = config.members.iter().find(|member| member.id == config.node.id);
    let (Some(own), Some(files), Some(ca_key)) = (own, &cluster.identity, &cluster.ca_key) else {
        bail!(
            "{} cannot make tokens, since it has no `ca_key` or no [[member]]: use a node that `redirector init` or \
             `redirector join` has set up",
            config.node.name
        );
    };
    let ca = Authority::read(&files.ca, ca_key)?;
    let token = Token::new(&config.node.data_dir, role, cluster.id, &ca, validity.valid_for)?.to_string();
    let server = match cluster.agent_port {
        DEFAULT_PORT => own.address.to_string(),
        port => SocketAddr::new(own.address, port).to_string(),
    };
    let flag = if role == MemberRole::Witness { " --witness" } else { "" };
    Ok(Invitation { command: format!("redirector join {server}{flag} --token {token}"), server, token })
}

/// Prints a text with join tokens for people. A script has them in the outcome, and may log its standard error.
fn print_secret(text: String) -> Result<()> {
    if crate::print::is_on_standard_error() { Ok(()) } else { output::print(text) }
}

/// Prints the join commands for a node and for a witness, each with a new join token.
pub(super) fn print_commands(config: &Config, validity: Validity, outcome: &mut Outcome) -> Result<()> {
    let Invitation { server, token, command: node } = invite(config, MemberRole::Node, validity)?;
    let Invitation { token: witness_token, command: witness, .. } = invite(config, MemberRole::Witness, validity)?;
    outcome.set("server", server);
    outcome.set("token", token);
    outcome.set("witness_token", witness_token);
    print_secret(format!(
        "\nto add a node, run on its host:\n  {node}\nto add a witness:\n  {witness}\n\
         keep the tokens secret. They expire in {}; `redirector pki token` makes a new one\n",
        output::duration(validity.valid_for.as_millis() as u64)
    ))
}
