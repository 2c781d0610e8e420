//! Tests of certificates: which nodes are accepted.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn certificate_of_foreign_authority_is_rejected_in_both_directions() {
    let ours = Authority::of(7);
    let theirs = Authority::of(7);
    let own = ours.node(NodeId(1));
    let foreign = theirs.node(NodeId(2));
    // Our node dials.
    own.set_peer(NodeId(2), foreign.address());
    until("our refusal", || own.counts(NodeId(2)).rejected_certificates > 0).await;
    until("their notice", || foreign.unknown_senders() > 0).await;
    own.transport.set_members(Vec::new());
    // The foreign node dials, and trusts our authority.
    let both = ours.bundle_with(&theirs);
    let trusting = TestNode::of(Identity::read(&theirs.files(NodeId(2), &both)).unwrap());
    let before = own.unknown_senders();
    trusting.set_peer(NodeId(1), own.address());
    until("our refusal of who dials", || own.unknown_senders() > before).await;
    until("their notice", || trusting.counts(NodeId(1)).rejected_certificates > 0).await;
    assert!(own.transport.connected().is_empty() && trusting.transport.connected().is_empty());
    assert_eq!(trusting.counts(NodeId(1)).connections, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn valid_certificate_of_another_node_is_rejected() {
    let authority = Authority::of(7);
    let one = authority.node(NodeId(1));
    let two = authority.node(NodeId(2));
    // Node 2 responds at the address of node 3.
    one.set_peer(NodeId(3), two.address());
    until("the refusal of the wrong id", || one.counts(NodeId(3)).rejected_certificates > 0).await;
    assert_eq!(one.counts(NodeId(3)).connections, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_of_another_cluster_is_rejected() {
    // An authority can only issue certificates for one cluster, so this test trusts two authorities.
    let ours = Authority::of(7);
    let theirs = Authority::of(8);
    let both = ours.bundle_with(&theirs);
    let one = TestNode::of(Identity::read(&ours.files(NodeId(1), &both)).unwrap());
    let two = TestNode::of(Identity::read(&theirs.files(NodeId(2), &both)).unwrap());
    one.set_peer(NodeId(2), two.address());
    two.set_peer(NodeId(1), one.address());
    until("both refusals", || {
        one.counts(NodeId(2)).rejected_certificates > 0 && two.counts(NodeId(1)).rejected_certificates > 0
    })
    .await;
    assert_eq!((one.counts(NodeId(2)).connections, two.counts(NodeId(1)).connections), (0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn identity_is_replaced_without_closing_connections() {
    let old = Authority::of(7);
    let new = Authority::of(7);
    let both = old.bundle_with(&new);
    let one = old.node(NodeId(1));
    let mut two = old.node(NodeId(2));
    connect(&one, &two).await;
    let connections = (one.counts(NodeId(2)).connections, two.counts(NodeId(1)).connections);
    // First trust both authorities, then switch to certificates of the new one, then drop the old one.
    for node in [&one, &two] {
        let renew = |identity| node.transport.set_identity(identity).unwrap();
        renew(Identity::read(&old.files(node.id, &both)).unwrap());
        renew(Identity::read(&new.files(node.id, &both)).unwrap());
        renew(new.identity(node.id));
    }
    one.transport.send(NodeId(2), Channel::Control, b"as before".to_vec());
    assert_eq!(next(&mut two.inboxes.control).await.payload, b"as before");
    assert_eq!((one.counts(NodeId(2)).connections, two.counts(NodeId(1)).connections), connections);
    // A node that trusts only the new authority is accepted. A node of the old authority is not.
    let three = new.node(NodeId(3));
    let four = old.node(NodeId(4));
    one.transport.set_members(vec![two.address_entry(), three.address_entry(), four.address_entry()]);
    three.set_peer(NodeId(1), one.address());
    four.set_peer(NodeId(1), one.address());
    one.wait_connected(NodeId(3)).await;
    three.wait_connected(NodeId(1)).await;
    until("the refusal of the old authority", || four.counts(NodeId(1)).rejected_certificates > 0).await;
    assert_eq!(four.counts(NodeId(1)).connections, 0);
    // The identity of another node is rejected.
    assert!(matches!(
        one.transport.set_identity(new.identity(NodeId(2))),
        Err(StartError::NotMine { certificate: NodeId(2), own: NodeId(1) })
    ));
    let other = Authority::of(8).identity(NodeId(1));
    assert!(matches!(one.transport.set_identity(other), Err(StartError::Cluster { certificate: 8, own: 7 })));
}

#[test]
fn each_invalid_identity_file_has_its_own_error() {
    type Change<'a> = &'a dyn Fn(&mut IdentityFiles);
    let ours = Authority::of(7);
    let theirs = Authority::of(7);
    let ca = ours.ca.join("ca.crt");
    let good = ours.files(NodeId(1), &ca);
    let other = ours.files(NodeId(2), &ca);
    let error_of = |change: Change<'_>| {
        let mut files = good.clone();
        change(&mut files);
        Identity::read(&files).unwrap_err().to_string()
    };
    let missing = ours.scratch.path().join("nothing");
    let empty = ours.scratch.path().join("empty");
    fs::write(&empty, "").unwrap();
    let cases: [(Change<'_>, &str); 9] = [
        (&|files| files.ca = missing.clone(), "nothing: No such file"),
        (&|files| files.certificate = missing.clone(), "nothing: No such file"),
        (&|files| files.private_key = missing.clone(), "nothing: No such file"),
        (&|files| files.ca = empty.clone(), "empty: holds no certificate"),
        (&|files| files.private_key = empty.clone(), "empty: holds no private key"),
        (&|files| files.private_key = other.private_key.clone(), "is not the key of"),
        (&|files| files.ca = theirs.ca.join("ca.crt"), "not issued by an authority of"),
        (&|files| files.ca = other.certificate.clone(), "is not a CA certificate"),
        (&|files| (files.certificate, files.private_key) = (ca.clone(), ours.ca.join("ca.key")), "names no node"),
    ];
    for (change, words) in cases {
        let error = error_of(change);
        assert!(error.contains(words), "{error:?} does not say {words:?}");
    }
    let mut cluster = redirector_config::ClusterConfig {
        path_heartbeat_key: None,
        id: 7,
        key: None,
        slots: 256,
        skip_latency_check: false,
        identity: None,
        ca_key: None,
        certificate_lifetime: None,
        agent_port: 4201,
    };
    assert!(Identity::load(&cluster).unwrap().is_none());
    cluster.identity = Some(good);
    assert_eq!(Identity::load(&cluster).unwrap().unwrap().name, pki::NodeName { node: NodeId(1), cluster: 7 });
    cluster.id = 8;
    assert!(Identity::load(&cluster).unwrap_err().to_string().contains("is for cluster 7, this is cluster 8"));
}

#[tokio::test]
async fn node_does_not_start_with_certificate_of_another() {
    let authority = Authority::of(7);
    let started = start(authority.identity(NodeId(1)), NodeId(2), 0, Vec::new());
    assert!(matches!(started, Err(StartError::NotMine { certificate: NodeId(1), own: NodeId(2) })));
    let running = authority.node(NodeId(3));
    let again = start(authority.identity(NodeId(3)), NodeId(3), running.transport.port(), Vec::new());
    assert!(matches!(again, Err(StartError::Socket { .. })));
}
