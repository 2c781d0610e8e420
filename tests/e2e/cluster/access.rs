//! Every request by every role, on a cluster that `init` and `join` have made. The test takes the place of the sender's agent.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use lab::testbed::{Role, Topology};
use redirector_agent::request::inspect::InspectRequest;
use redirector_agent::request::peer::{
    CaKeyRequest, CallError, ConfigRequest, DrillRequest, MemberKeysRequest, PeerRequest, SigningRequest, call,
};
use redirector_agent::{DrillOptions, Status};
use redirector_cluster::raft::driver::{CommitResult, ProposeError};
use redirector_cluster::raft::node::ProposalError;
use redirector_config::{ConfigVersion, IdentityFiles};
use redirector_policy::access::KeyHash;
use redirector_policy::codec::{self, Kind};
use redirector_policy::state::{Command, ConfigChange, Content, ContentChange, Origin};
use redirector_transport::pki::{self, Certificate};
use redirector_transport::quic::{self, Channel, Identity, Member, RequestError, Transport};
use redirector_types::node::NodeId;

use super::join::{WITNESS, blank_hosts, join, join_commands, path, wait_until_redundant};
use crate::harness::consensus::wait_until_member;
use crate::harness::views::wait_for_event;
use crate::harness::{Cluster, WAIT_TIMEOUT, wait_until};

pub(super) const AGENT_PORT: u16 = 4201;
const NODES: [NodeId; 2] = [NodeId(1), NodeId(2)];
const WITNESS_ID: NodeId = NodeId(9);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sender {
    Stranger,
    TokenHolder,
    /// A witness that has joined, and whose agent has never run.
    NeverStarted,
    Witness,
    Node,
    Removed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    NoConnection,
    Denied,
    Served,
}

/// The table. `None` is a command for the leader.
fn expected(sender: Sender, request: Option<&PeerRequest>) -> Outcome {
    let for_witness = match request {
        None => Outcome::Denied,
        Some(PeerRequest::Status(_)) => Outcome::Denied,
        Some(PeerRequest::Config(ConfigRequest::Version | ConfigRequest::Check { .. })) => Outcome::Denied,
        Some(PeerRequest::Inspect(_)) => Outcome::Denied,
        Some(PeerRequest::Drill(_)) => Outcome::Denied,
        Some(PeerRequest::CaKey(_)) => Outcome::Denied,
        Some(PeerRequest::Signing(_)) => Outcome::Served,
        Some(PeerRequest::MemberKeys(_)) => Outcome::Served,
    };
    match sender {
        Sender::Stranger | Sender::TokenHolder | Sender::Removed => Outcome::NoConnection,
        Sender::NeverStarted | Sender::Witness => for_witness,
        Sender::Node => Outcome::Served,
    }
}

/// Returns one request of each kind. None changes the cluster.
fn requests() -> [PeerRequest; 8] {
    let change = ContentChange::whole(&Content::default());
    let options = DrillOptions { duration_ms: 2_000, force: true, only_check: true };
    [
        PeerRequest::Status(Status::Configuration),
        PeerRequest::Config(ConfigRequest::Version),
        PeerRequest::Config(ConfigRequest::Check { base: ConfigVersion::NONE, change }),
        PeerRequest::Drill(DrillRequest { options, by: String::new() }),
        PeerRequest::CaKey(CaKeyRequest(KeyHash([0; 32]))),
        PeerRequest::Signing(SigningRequest(String::new())),
        PeerRequest::MemberKeys(MemberKeysRequest),
        PeerRequest::Inspect(InspectRequest(r#""HeldVips""#.to_owned())),
    ]
}

/// Returns the identity in the files of a host.
pub(super) fn identity(cluster: &Cluster, host: &str) -> Result<Identity> {
    let [ca, certificate, private_key] = ["ca.crt", "node.crt", "node.key"].map(|name| path(cluster, host, name));
    Ok(Identity::read(&IdentityFiles { ca, certificate, private_key })?)
}

/// Returns an identity with the witness's name from another CA. It trusts the nodes.
fn foreign_identity(cluster: &Cluster) -> Result<Identity> {
    let directory = tempfile::tempdir()?;
    let ca = pki::init(directory.path(), 1, false)?.certificate;
    let issued = pki::issue(directory.path(), &format!("n{WITNESS_ID}"), directory.path(), 1)?;
    fs::write(&ca, [fs::read(&ca)?, fs::read(path(cluster, "n1", "ca.crt"))?].concat())?;
    Ok(Identity::read(&IdentityFiles { ca, certificate: issued.certificate, private_key: issued.key })?)
}

/// The connections of a sender to both nodes.
struct Peer(Transport);

impl Peer {
    /// Dials the nodes, and waits until each has accepted or refused the sender, as it should.
    fn connect(cluster: &Cluster, sender: Sender, identity: Identity) -> Result<Self> {
        let (host, id) = if sender == Sender::Node { ("n3", NodeId(3)) } else { (WITNESS, WITNESS_ID) };
        let nodes = NODES.map(|id| Member::node(id, (Role::Node(id.0).v4(), AGENT_PORT).into()));
        let (transport, _) = cluster.lab.host(host)?.run(|| quic::start(identity, id, 0, nodes.into()))??;
        let is_member = expected(sender, None) != Outcome::NoConnection;
        wait_until(&format!("the nodes accept {sender:?}: {is_member}"), || {
            let mut nodes = transport.counters().peers.into_values();
            Ok(nodes
                .all(|node| if is_member { node.connected } else { !node.connected && node.rejected_certificates > 0 }))
        })?;
        Ok(Self(transport))
    }

    fn wait<T>(&self, call: impl Future<Output = T>) -> T {
        self.0.runtime().block_on(call)
    }

    fn send(&self, to: NodeId, request: PeerRequest) -> Result<Outcome> {
        let result = match request {
            PeerRequest::Status(query) => self.wait(call(&self.0, to, query, WAIT_TIMEOUT)).map(drop),
            PeerRequest::Config(query) => self.wait(call(&self.0, to, query, WAIT_TIMEOUT)).map(drop),
            PeerRequest::Inspect(query) => self.wait(call(&self.0, to, query, WAIT_TIMEOUT)).map(drop),
            PeerRequest::Drill(query) => self.wait(call(&self.0, to, query, WAIT_TIMEOUT)).map(drop),
            PeerRequest::Signing(query) => self.wait(call(&self.0, to, query, WAIT_TIMEOUT)).map(drop),
            PeerRequest::CaKey(query) => self.wait(call(&self.0, to, query, WAIT_TIMEOUT)).map(drop),
            PeerRequest::MemberKeys(query) => self.wait(call(&self.0, to, query, WAIT_TIMEOUT)).map(drop),
        };
        match result {
            Ok(()) => Ok(Outcome::Served),
            Err(CallError::Denied(_)) => Ok(Outcome::Denied),
            Err(CallError::Transport(RequestError::Away(_))) => Ok(Outcome::NoConnection),
            Err(error) => bail!(error),
        }
    }

    fn propose(&self, to: NodeId, command: &Command) -> Result<Outcome> {
        let cluster = self.0.cluster_id().into();
        let request = codec::seal(Kind::Ask, cluster, command);
        let reply = match self.wait(self.0.request(to, Channel::Consensus, request, WAIT_TIMEOUT)) {
            Err(RequestError::Away(_)) => return Ok(Outcome::NoConnection),
            reply => reply?,
        };
        match codec::open::<Result<CommitResult, ProposeError>>(Kind::Response, cluster, &reply)? {
            Err(ProposeError::NotAccepted(ProposalError::NotAllowed)) => Ok(Outcome::Denied),
            _ => Ok(Outcome::Served),
        }
    }
}

/// Returns a command that adds a comment to the configuration, in the name of another node.
fn apply_as_n1(cluster: &Cluster) -> Result<Command> {
    let text = cluster.run_ok("n1", &["get", "config"])? + "\n# planted\n";
    let config = redirector_config::merge("planted", &text, &redirector_config::load(&cluster.lab.config_file("n1"))?)?;
    let content = Content::of(&config, redirector_config::text::without_version(&text));
    let origin =
        Origin { by: "mallory on n1".to_owned(), at_ms: 1, summary: String::new(), confirm_within: Duration::ZERO };
    Ok(Command::Apply(ConfigChange { expect: None, origin, content: ContentChange::whole(&content) }))
}

/// Checks the column of a sender on both nodes, so on the leader too.
fn check_column(cluster: &Cluster, sender: Sender, identity: Identity) -> Result<Peer> {
    let peer = Peer::connect(cluster, sender, identity)?;
    let apply = apply_as_n1(cluster)?;
    for node in NODES {
        for request in requests() {
            let outcome = peer.send(node, request.clone()).with_context(|| format!("{sender:?}: {request:?}"))?;
            ensure!(outcome == expected(sender, Some(&request)), "{sender:?}: {request:?}: {outcome:?}");
        }
        let outcome = peer.propose(node, &apply)?;
        ensure!(outcome == expected(sender, None), "{sender:?}: apply: {outcome:?}");
    }
    Ok(peer)
}

/// Returns the identity of a witness that has joined, has never started, and was removed.
fn witness_joins_once_and_is_removed(cluster: &Cluster) -> Result<Identity> {
    let output = cluster.run_ok("n1", &["pki", "token", "--witness"])?;
    let command = &join_commands(&output)[0];
    // A join token is no certificate.
    check_column(cluster, Sender::TokenHolder, foreign_identity(cluster)?)?;
    cluster.run_ok(WITNESS, command)?;
    cluster.run_ok(WITNESS, command).context("the same host repeats its join")?;
    cluster.ensure_fails("n3", command, "the token was used already")?;
    check_column(cluster, Sender::Stranger, foreign_identity(cluster)?)?;

    let removed = identity(cluster, WITNESS)?;
    let peer = check_column(cluster, Sender::NeverStarted, removed.clone())?;
    cluster.run_ok("n1", &["remove", "member", "n9"])?;
    wait_until("its connections end", || Ok(peer.0.connected().is_empty()))?;
    drop(peer);
    cluster.ensure_fails(WITNESS, command, "the token was used already")?;
    check_column(cluster, Sender::Removed, removed.clone())?;
    Ok(removed)
}

fn successor_gets_the_id_and_renews_only_its_own_key(cluster: &Cluster, removed: Identity) -> Result<()> {
    let address = cluster.lab.topology().find(WITNESS).context("no such host")?.v4();
    cluster.run_ok("n1", &["add", "witness", "n9", &format!("address={address}")])?;
    check_column(cluster, Sender::Removed, removed.clone()).context("the configuration lists it again")?;

    let key = path(cluster, WITNESS, "node.key");
    let for_other_key = pki::signing_request(&key)?;
    ensure!(join(cluster, WITNESS)?.contains("this host is witness n9"));
    check_column(cluster, Sender::Removed, removed).context("its id has a new key")?;

    cluster.lab.start_witness()?;
    wait_until_redundant(cluster, &["n1", "n2", WITNESS])?;
    cluster.lab.process(&format!("{WITNESS}-agent"))?.stop()?;
    let peer = check_column(cluster, Sender::Witness, identity(cluster, WITNESS)?)?;
    let renew = |request| peer.wait(call(&peer.0, NODES[0], SigningRequest(request), WAIT_TIMEOUT));
    ensure!(renew(pki::signing_request(&key)?)?.is_ok());
    ensure!(renew(for_other_key)?.is_err_and(|why| why.contains("must keep the key")));
    Ok(())
}

fn node_is_served_under_its_own_name(cluster: &Cluster) -> Result<()> {
    ensure!(!cluster.run_ok("n1", &["get", "history"])?.contains("mallory"), "a denied command was committed");
    join(cluster, "n3")?;
    let peer = check_column(cluster, Sender::Node, identity(cluster, "n3")?)?;
    let apply = apply_as_n1(cluster)?;
    wait_until("the history names the node of the certificate", || {
        // An election may have dropped the last attempt.
        NODES.into_iter().try_for_each(|node| peer.propose(node, &apply).map(drop))?;
        Ok(cluster.run_ok("n1", &["get", "history"])?.contains("mallory on n3"))
    })?;

    let ca = Certificate::read(&path(cluster, "n1", "ca.crt"))?[0].key;
    ensure!(
        peer.wait(call(&peer.0, NODES[0], CaKeyRequest(ca), WAIT_TIMEOUT))?.is_none(),
        "no rotation needs that key"
    );
    Ok(())
}

#[test]
fn each_role_may_send_only_what_it_needs() -> Result<()> {
    let cluster = &blank_hosts(&Topology { backends: 0, ..Topology::for_test("roles") })?;

    cluster.run_ok("n1", &["init"])?;
    cluster.lab.start_agent("n1")?;
    join(cluster, "n2")?;
    cluster.lab.start_agent("n2")?;
    wait_until_member(cluster, "n2")?;

    let removed = witness_joins_once_and_is_removed(cluster)?;
    successor_gets_the_id_and_renews_only_its_own_key(cluster, removed)?;
    node_is_served_under_its_own_name(cluster)?;
    wait_for_event(cluster, "n1", "was denied")
}

#[test]
fn mutated_requests_cause_no_panic() -> Result<()> {
    let change =
        ContentChange::between(&Content::of_text("# größe\n[limits]\n"), &Content::of_text("# grüße\n[limits]\n"));
    let partial = PeerRequest::Config(ConfigRequest::Check { base: ConfigVersion::NONE, change });
    for request in requests().into_iter().chain([partial]) {
        let json = serde_json::to_vec(&request)?;
        for at in 0..json.len() {
            for other in ["", "5", "-1", "18446744073709551615", "\"", "null"] {
                redirector_agent::request::peer::fuzz(&[&json[..at], other.as_bytes(), &json[at + 1..]].concat());
            }
        }
    }
    Ok(())
}
