//! Roles and committed keys.

use quinn::{Connection, ConnectionError, Endpoint};
use redirector_policy::access::{MemberKeys, PeerRole};

use super::*;

async fn dial_as_supervisor(identity: &Identity, to: &TestNode) -> Result<Connection, ConnectionError> {
    let (config, name) = SupervisorCredentials::new(identity).unwrap().client(to.id);
    Endpoint::client(ANY).unwrap().connect_with(config, to.address(), &name).unwrap().await
}

async fn is_refused(connection: Connection) -> bool {
    matches!(connection.closed().await, ConnectionError::ApplicationClosed(close) if close.error_code == code::NOT_A_MEMBER)
}

#[tokio::test]
async fn witness_sends_no_flows_and_has_no_supervisor() {
    let (authority, mut node, witness) = pair().await;
    node.transport.set_members(vec![Member { role: PeerRole::Witness, ..witness.address_entry() }]);

    let response = witness.transport.request(node.id, Channel::Flows, vec![1], TIMEOUT).await;
    assert_eq!(response, Err(RequestError::Declined(node.id)));
    assert!(node.inboxes.flows.is_empty());
    assert!(is_refused(dial_as_supervisor(&authority.identity(witness.id), &node).await.unwrap()).await);

    witness.transport.send(node.id, Channel::Consensus, vec![1]);
    assert_eq!(next(&mut node.inboxes.consensus).await.role, PeerRole::Witness);
}

#[tokio::test]
async fn revoked_key_loses_its_connections_and_gets_no_new_ones() {
    let authority = Authority::of(7);
    let node = authority.node(NodeId(1));
    let stolen = authority.identity(NodeId(2));
    let thief = TestNode::of(stolen.clone());
    connect_all(&[&node, &thief]).await;
    let mut supervisors = node.transport.supervisors();
    let supervisor = dial_as_supervisor(&stolen, &node).await.unwrap();
    supervisors.recv().await.unwrap();

    let successor = authority.node(NodeId(2));
    let mut keys = MemberKeys::default();
    keys.set(&[(successor.id, successor.transport.key_of(successor.id).unwrap())].into());
    node.transport.set_member_keys(keys);
    assert!(is_refused(supervisor).await);
    assert!(is_refused(dial_as_supervisor(&stolen, &node).await.unwrap()).await);
    until("the thief is refused", || node.unknown_senders() >= 2).await;
    until("the thief is not dialled either", || node.counts(thief.id).rejected_certificates > 0).await;
    assert_eq!(node.transport.connected(), []);

    connect_all(&[&node, &successor]).await;
}
