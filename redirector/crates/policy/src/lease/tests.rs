//! Single rules of record and voter. `tests/simulation/standby/` runs all parts together.

use std::collections::BTreeMap;
use std::net::{Ipv6Addr, SocketAddr};
use std::time::Duration;

use redirector_config::LEASE_MAX;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::*;

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);
const LEASE: Duration = Duration::from_millis(500);

fn take(record: &mut GroupRecord, node: NodeId, step: Step) -> Result<(), Refusal> {
    record.apply(record.revision + 1, node, &Change { revision: record.revision, step })
}

fn claim(copy: u64) -> Step {
    Step::Claim { claim: 0, copy: CopyId(copy) }
}

fn view(record: &GroupRecord) -> View {
    View { record: record.clone(), lease: LEASE, port: 1, voters: BTreeMap::new(), hosts: BTreeMap::new() }
}

/// Returns the response of a voter that is current and grants nothing.
fn response(index: u64, view: View) -> Response {
    let view = Some(view);
    Response { index, view, grant: None, is_holder_unreachable: false, is_current: true, copies: Copies::new() }
}

#[test]
fn only_copies_in_sync_are_promoted_unless_forced() {
    let mut record = GroupRecord::default();
    assert_eq!(take(&mut record, N1, claim(1)), Ok(()), "the first claim");
    assert_eq!(take(&mut record, N2, claim(2)), Err(Refusal::Stale(N2)));
    assert_eq!(take(&mut record, N2, claim(0)), Err(Refusal::Stale(N2)), "it was started without its state");
    assert_eq!(take(&mut record, N1, claim(3)), Err(Refusal::Stale(N1)), "its copy was lost");
    let update = Step::Update { is_serving: true, in_sync: [(N1, CopyId(1)), (N2, CopyId(2))].into(), floor: None };
    assert_eq!(take(&mut record, N2, update.clone()), Err(Refusal::Outdated), "it is not the holder");
    assert_eq!(take(&mut record, N1, update), Ok(()));
    assert_eq!(record.apply(9, N2, &Change { revision: 1, step: claim(2) }), Err(Refusal::Outdated));
    assert_eq!(take(&mut record, N2, claim(2)), Ok(()));
    assert_eq!((record.token, record.is_serving, &record.unfenced), (Token(3), false, &[N1].into()));
    assert_eq!(record.switch_over(4, Successor { node: N3, force: Force::None }), Err(Refusal::Stale(N3)));
    assert_eq!(record.switch_over(4, Successor { node: N3, force: Force::Stale }), Ok(()));
    assert_eq!(take(&mut record, N3, claim(4)), Ok(()));
    assert_eq!((record.in_sync, record.successor), ([(N3, CopyId(4))].into(), None));
}

#[test]
fn instances_without_state_are_never_stale() {
    let mut record = GroupRecord::default();
    assert_eq!((take(&mut record, N1, claim(0)), take(&mut record, N2, claim(0))), (Ok(()), Ok(())));
}

#[test]
fn voter_grants_a_new_token_only_after_the_last_grant() {
    let mut record = GroupRecord::default();
    let mut voter = Voter::new(Time::ZERO);
    let mut grants = |record: &GroupRecord, node, token, is_established, at_ms| {
        let renewal = Renewal { token: Token(token), lease: LEASE, sent_at_ns: 0, is_established };
        voter.grants("g", &view(record), node, renewal, Time::from_millis(at_ms))
    };
    take(&mut record, N1, claim(0)).unwrap();
    assert!(!grants(&record, N1, 1, false, 2_999), "it may have granted another token before its start");
    assert!(grants(&record, N1, 1, true, 2_999), "a restart must not end a lease");
    assert!(!grants(&record, N2, 1, true, 3_000), "another node");
    take(&mut record, N2, claim(0)).unwrap();
    assert!(!grants(&record, N1, 1, true, 3_001), "an old token");
    assert!(!grants(&record, N2, 2, false, 3_498) && grants(&record, N2, 2, false, 3_499));
    take(&mut record, N2, Step::Release { successor: None }).unwrap();
    take(&mut record, N1, claim(0)).unwrap();
    assert!(grants(&record, N1, 4, false, 3_500), "the last holder has stopped");
}

#[test]
fn restarted_voter_waits_for_a_long_lease_that_may_still_run() {
    let mut record = GroupRecord { longest_lease_ms: 30_000, ..Default::default() };
    let mut voter = Voter::new(Time::ZERO);
    let mut grants = |record: &GroupRecord, lease, at_ms| {
        let renewal = Renewal { token: record.token, lease, sent_at_ns: 0, is_established: false };
        voter.grants("g", &view(record), N1, renewal, Time::from_millis(at_ms))
    };
    take(&mut record, N1, claim(0)).unwrap();
    take(&mut record, N1, Step::Release { successor: None }).unwrap();
    take(&mut record, N1, claim(0)).unwrap();
    assert!(!grants(&record, LEASE, 29_999), "the lease was shortened, and an isolated holder may not know");
    assert!(grants(&record, LEASE_MAX, 30_000));
    take(&mut record, N1, Step::Update { is_serving: true, in_sync: [(N1, CopyId::NONE)].into(), floor: None })
        .unwrap();
    take(&mut record, N1, Step::Release { successor: None }).unwrap();
    take(&mut record, N1, claim(0)).unwrap();
    assert_eq!(record.longest_lease(), Duration::from_secs(3), "all leases have ended");
    assert!(!grants(&record, LEASE_MAX, 90_000), "it would not wait for this one after a restart");
}

/// Returns the step of the instance on node 1, whose own agent has the record `own`. The third voter leads, and does not
/// reach this node.
fn step_in_a_cut(instance: &mut Instance, own: (&GroupRecord, bool), newest: &GroupRecord, at_ms: u64) -> Option<Step> {
    let address = Ipv6Addr::LOCALHOST;
    let now = Time::from_millis(at_ms);
    for (voter, (record, is_current)) in [(N1, own), (N2, (newest, true))] {
        let host = Host { name: "n1".into(), address: address.into(), is_last_resort: false, is_draining: false };
        let voters = NodeId::up_to(3).map(|node| (node, SocketAddr::from((address, 1)))).collect();
        let view = View { voters, hosts: [(N1, host)].into(), ..view(record) };
        instance.handle_response(voter, Response { is_current, ..response(record.revision, view) }, now);
    }
    let local = Local { is_eligible: true, ..Local::default() };
    instance.update(&local, now);
    instance.poll(&local, now).and_then(|(_, change)| change).map(|change| change.step)
}

#[test]
fn instance_leaves_the_lease_to_others_if_no_quorum_could_grant_it() {
    let old = GroupRecord::default();
    let mut newest = GroupRecord::default();
    let mut instance = Instance::new(N1, 0);
    assert_eq!(step_in_a_cut(&mut instance, (&old, false), &newest, 0), None, "its agent has just started");
    assert_eq!(step_in_a_cut(&mut instance, (&old, true), &newest, 100), Some(claim(0)));
    take(&mut newest, N1, claim(0)).unwrap();
    assert_eq!(step_in_a_cut(&mut instance, (&old, true), &newest, 200), None, "it waits for grants");
    let release = Step::Release { successor: None };
    assert_eq!(step_in_a_cut(&mut instance, (&old, true), &newest, 1_200), Some(release.clone()));
    take(&mut newest, N1, release).unwrap();
    assert_eq!(step_in_a_cut(&mut instance, (&old, true), &newest, 1_300), None, "its agent is behind");
    assert!(matches!(step_in_a_cut(&mut instance, (&newest, true), &newest, 1_400), Some(Step::Claim { .. })));
}

/// Returns for how many seconds the holder on a last-resort node serves, while the standby's node is up.
fn seconds_until_handover(is_draining: bool) -> Option<u64> {
    let address = Ipv6Addr::LOCALHOST;
    let host =
        |is_last_resort, is_draining| Host { name: "n".into(), address: address.into(), is_last_resort, is_draining };
    let mut record = GroupRecord::default();
    take(&mut record, N1, claim(0)).unwrap();
    record.in_sync.insert(N2, CopyId::NONE);
    let view = View {
        voters: [(N1, SocketAddr::from((address, 1)))].into(),
        hosts: [(N1, host(true, is_draining)), (N2, host(false, false))].into(),
        ..view(&record)
    };
    let followers = [(N2, Follower { copy: CopyId::NONE, is_eligible: true })].into();
    let local = Local { is_eligible: true, activity: Activity::Serving, followers, ..Local::default() };
    let mut instance = Instance::new(N1, 0);
    let tenths = (0..600).find(|tenths| {
        let now = Time::from_millis(tenths * 100);
        let grant = Renewal { token: record.token, lease: LEASE, sent_at_ns: now.as_nanos(), is_established: true };
        instance.handle_response(N1, Response { grant: Some(grant), ..response(1, view.clone()) }, now);
        instance.update(&local, now);
        instance.duty() == Duty::Leave(record.token)
    });
    tenths.map(|tenths| tenths / 10)
}

#[test]
fn holder_on_a_node_that_has_just_booted_stays_active() {
    assert_eq!(seconds_until_handover(true), Some(0), "its node drains");
    assert_eq!(seconds_until_handover(false), Some(15), "its node does not come up");
}

#[test]
fn largest_messages_fit_into_a_datagram() {
    /// What QUIC leaves of its smallest packet.
    const DATAGRAM_MAX: usize = 1_150;
    let nodes = (250..255).map(NodeId);
    let address = Ipv6Addr::from_bits(u128::MAX);
    let in_sync: BTreeMap<_, _> = nodes.clone().map(|node| (node, CopyId(u64::MAX))).collect();
    let renewal =
        Some(Renewal { token: Token(u64::MAX), lease: LEASE_MAX, sent_at_ns: u64::MAX, is_established: true });
    let progress = Progress { lag_bytes: !0, lag_ms: !0, total_bytes: !0, compared_bytes: !0, copied_bytes: !0 };
    // A log index or a count of syncs takes decades to pass 2^42.
    let floor = Some(Position { lineage: !0, token: Token(1 << 41), syncs: 1 << 41 });
    let files = FileState { position: floor, ..FileState::default() };
    let copies = nodes.clone().map(|node| (node, (CopyId(u64::MAX), files))).collect();
    let report = Report {
        files: Some(files),
        revision: u64::MAX,
        repairs: u32::MAX,
        has_set_aside: true,
        copy: CopyId(u64::MAX),
        problem: Some("x".repeat(Report::PROBLEM_BYTES_MAX)),
        checkpoint_bytes: u64::MAX,
        standbys: nodes.clone().map(|node| (node, progress)).collect(),
    };
    let change =
        Some(Change { revision: u64::MAX, step: Step::Update { is_serving: true, in_sync: in_sync.clone(), floor } });
    assert!(Request { group: "x".repeat(63), renewal, change, report }.encode().len() <= DATAGRAM_MAX);
    let host = Host { name: "x".repeat(63), address: address.into(), is_last_resort: true, is_draining: true };
    let view = View {
        voters: NodeId::up_to(12).map(|node| (node, SocketAddr::from((address, u16::MAX)))).collect(),
        hosts: nodes.clone().map(|node| (node, host.clone())).collect(),
        ..view(&GroupRecord { in_sync, floor, unfenced: nodes.collect(), ..GroupRecord::default() })
    };
    let largest = Response { grant: renewal, is_holder_unreachable: true, copies, ..response(u64::MAX, view) };
    assert!(largest.encode().len() <= DATAGRAM_MAX - 50);
}
