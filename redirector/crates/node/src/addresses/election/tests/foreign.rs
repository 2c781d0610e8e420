//! A host outside the cluster answers for the VIP.

use super::*;

#[test]
fn vip_of_a_foreign_host_is_taken_when_it_is_free() {
    let mut now = Time::from_secs(1000);
    let mut machine = machine(Standby, now);
    machine.handle_foreign_response(VIP, now);
    assert_eq!(initials(&machine.handle_view(view(&[2, 3], &[2, 3]), now)), "P", "the better node has failed");
    for _ in 0..50 {
        machine.handle_foreign_response(VIP, now);
        assert_eq!(wait(&mut machine, &mut now), "P");
    }
    assert_eq!([(); 3].map(|()| wait(&mut machine, &mut now)), ["P", "P", "HA"]);
}

#[test]
fn foreign_host_delays_no_failover_of_a_vip_that_the_cluster_holds() {
    let now = Time::from_secs(1000);
    let mut machine = machine(Standby, now);
    machine.handle_response(VIP, now);
    machine.handle_foreign_response(VIP, now);
    assert_eq!(initials(&machine.handle_view(view(&[2, 3], &[2, 3]), now)), "HA");
}

#[test]
fn new_vip_is_probed_for_at_a_failover_unless_a_peer_has_announced_it() {
    let now = Time::from_secs(1000);
    for (is_announced, expected) in [(false, "P"), (true, "HA")] {
        let mut machine = VipStateMachine::new(ME, &HolderPlan::new(), &BTreeSet::new());
        machine.handle_view(view(&[1, 2, 3], &[1, 2, 3]), now);
        machine.handle_plan(&[(VIP, vec![NodeId(1), ME, NodeId(3)])].into(), now);
        if is_announced {
            machine.handle_response(VIP, now);
        }
        assert_eq!(initials(&machine.handle_view(view(&[2, 3], &[2, 3]), now)), expected);
    }
}
