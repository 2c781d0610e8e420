use redirector_policy::event::{Detection, Event, LoggedEvent};
use redirector_types::node::NodeId;

use super::seen::Transition::{self, *};
use super::*;
use crate::history::cluster::tests::{START_MS, at, cluster};

/// Time, the nodes that see it, what they see, and its subjects. Suspicions follow 300 ms without contact.
type Line<'a> = (u64, &'a [usize], Transition, &'a str);

fn incidents_of(lines: &[Line<'_>], failing: &str) -> Vec<Incident> {
    find(&history_of(lines, failing))
}

fn history_of(lines: &[Line<'_>], failing: &str) -> ClusterHistory {
    let mut history = cluster(3, 1_000_000);
    history.nodes[0].history.failing = failing.split_whitespace().map(str::to_owned).collect();
    for (ms, nodes, kind, subjects) in lines {
        for (later_ms, node) in (0..).zip(*nodes) {
            let at = at(ms + later_ms);
            let mut logged = LoggedEvent::new(event(*kind, subjects, at.uptime_ms), at).unwrap();
            logged.node_name = logged.node.map(|_| (*subjects).to_owned());
            history.nodes[node - 1].history.events.push(logged);
        }
    }
    history
}

fn event(kind: Transition, subjects: &str, at_ms: u64) -> Event {
    let names: Vec<String> = subjects.split_whitespace().map(str::to_owned).collect();
    let fault = Detection { last_seen_ms: at_ms - 300, detected_at_ms: at_ms, services: vec!["web".to_owned()] };
    // Incidents know a node by its name alone.
    let node = NodeId(1);
    match kind {
        NodeSuspected => Event::NodeSuspected { node, fault },
        NodeStopped => Event::NodeStopped(node),
        NodeDown => Event::NodeEjected { node, last_seen_ms: None },
        NodeBack => Event::NodeServing { node, was_alive: false },
        VipAcquired => Event::VipAcquired(subjects.parse().unwrap()),
        VipUnreachable => {
            Event::VipUnreachable { vip: subjects.parse().unwrap(), fault: Detection { last_seen_ms: at_ms, ..fault } }
        }
        VipBack => Event::VipHandedBack(subjects.parse().unwrap()),
        BackendSuspected => Event::BackendsSuspected { backends: names, fault },
        BackendDown => Event::BackendEjected { backend: subjects.to_owned(), reason: String::new() },
        BackendBack => Event::BackendsRecovered(names),
        ServiceDown => Event::ServicesDown { services: [(subjects.to_owned(), at_ms)].into(), is_local: false },
        ServiceBack => Event::ServicesBack { up: names, removed: Vec::new() },
        QuorumLost => Event::QuorumLost,
        QuorumRestored => Event::QuorumRestored,
        Redundant => Event::Redundant,
        DrillStarted => Event::DrillStarted { duration: std::time::Duration::from_secs(5) },
        DrillLoss => Event::DrillLoss { at_ms },
        DrillEnded => Event::DrillEnded { at_ms },
    }
}

/// Lets the first event of a node follow a longer time without contact, as after a stall.
fn set_unseen_ms(history: &mut ClusterHistory, node: usize, unseen_ms: u64) {
    match &mut history.nodes[node - 1].history.events[0].event {
        Some(Event::NodeSuspected { fault, .. } | Event::VipUnreachable { fault, .. }) => {
            fault.last_seen_ms = fault.detected_at_ms - unseen_ms;
        }
        other => panic!("{other:?} has no last contact"),
    }
}

/// Returns title, start and end.
fn outline(incidents: &[Incident]) -> Vec<(&str, u64, Option<u64>)> {
    let end = |one: &Incident| one.ended_at_ms.map(|at_ms| at_ms - START_MS);
    incidents.iter().map(|one| (one.title.as_str(), one.started_at_ms - START_MS, end(one))).collect()
}

fn stages(incident: &Incident) -> Vec<Stage> {
    incident.timeline.iter().filter_map(|entry| entry.stage).collect()
}

#[test]
fn both_sides_of_a_partition_make_one_incident() {
    let incidents = incidents_of(
        &[
            (10_000, &[1, 2], NodeSuspected, "n3"),
            (10_020, &[1], VipAcquired, "192.0.2.1"),
            (10_300, &[3], NodeSuspected, "n1"),
            (10_300, &[3], NodeSuspected, "n2"),
            (11_000, &[3], QuorumLost, ""),
            (11_500, &[3], BackendSuspected, "web/a web/b"),
            (13_000, &[3], ServiceDown, "web"),
            (15_000, &[1, 2], NodeDown, "n3"),
            (30_000, &[1, 2], NodeBack, "n3"),
            (32_000, &[2, 1], Transition::Redundant, ""),
        ],
        "",
    );
    assert_eq!(outline(&incidents), [("node n3 went down", 9700, Some(30_000))]);
    use Stage::*;
    let expected = [LastSeen, Suspected, Switched, Switched, Committed, Back, Redundant];
    assert_eq!(stages(&incidents[0]), expected);
    assert_eq!((incidents[0].detect_ms, incidents[0].recover_ms), (Some(300), Some(320)));
    assert_eq!(incidents[0].services, ["web"]);
}

#[test]
fn each_fault_has_its_own_incident() {
    let incidents = incidents_of(
        &[
            (10_000, &[1, 2, 3], BackendSuspected, "web/a"),
            (10_100, &[1, 2, 3], BackendDown, "web/a"),
            (20_000, &[1, 2], NodeSuspected, "n3"),
            (30_000, &[1, 2], BackendSuspected, "web/b"),
            (30_100, &[1, 2], ServiceDown, "web"),
            // A restarted agent finds both again.
            (35_000, &[2], BackendSuspected, "web/a web/b"),
            (40_000, &[1, 2], BackendBack, "web/b"),
            (40_000, &[1, 2], ServiceBack, "web"),
            (50_000, &[1, 2], NodeBack, "n3"),
            (70_000, &[1, 2], NodeSuspected, "n3"),
        ],
        "web/a n3",
    );
    let expected = [
        ("backend web/a went down", 9700, None),
        ("node n3 went down", 19_700, Some(50_000)),
        ("backend web/b went down", 29_700, Some(40_000)),
        ("node n3 went down", 69_700, None),
    ];
    assert_eq!(outline(&incidents), expected);
    assert_eq!(incidents.iter().map(|one| one.number).collect::<Vec<_>>(), [1, 2, 3, 4]);
    assert_eq!((incidents[0].recover_ms, incidents[2].recover_ms), (Some(402), Some(10_300)));
}

#[test]
fn late_report_of_a_service_belongs_to_the_fault_of_its_backend() {
    let incidents = incidents_of(
        &[
            (10_000, &[1, 2, 3], BackendSuspected, "web/a"),
            (20_000, &[1], BackendBack, "web/a"),
            (20_050, &[2], ServiceDown, "web"),
            (20_200, &[2], ServiceBack, "web"),
        ],
        "",
    );
    assert_eq!(outline(&incidents), [("backend web/a went down", 9700, Some(20_200))]);
}

#[test]
fn unreachable_vip_is_an_incident_unless_its_holder_has_died() {
    let incidents = incidents_of(
        &[
            (10_000, &[1], VipUnreachable, "192.0.2.1"),
            (20_000, &[1], VipBack, "192.0.2.1"),
            (30_000, &[1], VipUnreachable, "192.0.2.1"),
            (31_000, &[1, 2], NodeSuspected, "n3"),
        ],
        "n3 192.0.2.1",
    );
    assert_eq!(
        outline(&incidents),
        [("address 192.0.2.1 became unreachable", 10_000, Some(20_000)), ("node n3 went down", 30_700, None)]
    );
}

#[test]
fn late_suspicion_of_a_stalled_node_is_the_same_step() {
    let mut history = history_of(&[(10_000, &[1], NodeSuspected, "n3"), (12_300, &[2], NodeSuspected, "n3")], "n3");
    set_unseen_ms(&mut history, 2, 2600);
    let incidents = find(&history);
    assert_eq!(outline(&incidents), [("node n3 went down", 9700, None)]);
    assert_eq!(stages(&incidents[0]), [Stage::LastSeen, Stage::Suspected, Stage::Switched]);
    assert_eq!(incidents[0].timeline[1].nodes, ["n1", "n2"]);
}

#[test]
fn stall_between_unreachable_vip_and_suspicion_makes_no_second_incident() {
    for (vip_at_ms, suspected_at_ms, stalled) in [(10_000, 12_300, 2), (12_300, 10_000, 1)] {
        let lines: [Line<'_>; 2] =
            [(vip_at_ms, &[1], VipUnreachable, "192.0.2.1"), (suspected_at_ms, &[2], NodeSuspected, "n3")];
        let mut history = history_of(&lines, "n3 192.0.2.1");
        set_unseen_ms(&mut history, stalled, 2600);
        assert_eq!(outline(&find(&history)), [("node n3 went down", 9700, None)], "n{stalled} has stalled");
    }
}

#[test]
fn second_takeover_of_a_vip_does_not_delay_the_recovery() {
    let lines: [Line<'_>; 3] = [
        (10_000, &[1, 2], NodeSuspected, "n3"),
        (10_020, &[1], VipAcquired, "192.0.2.1"),
        (11_700, &[2], VipAcquired, "192.0.2.1"),
    ];
    assert_eq!(incidents_of(&lines, "n3")[0].recover_ms, Some(320));
}

#[test]
fn incident_without_its_last_event_does_not_stay_open() {
    let incidents = incidents_of(&[(10_000, &[1], QuorumLost, ""), (20_000, &[1], ServiceDown, "web")], "");
    let expected = [("quorum was lost", 10_000, Some(10_000)), ("service web went down", 20_000, Some(20_000))];
    assert_eq!(outline(&incidents), expected);
}

#[test]
fn drill_counts_from_its_start_until_the_last_lost_packet() {
    let incidents = incidents_of(
        &[
            (10_000, &[3], DrillStarted, "n3"),
            (10_250, &[1, 2], NodeSuspected, "n3"),
            (10_270, &[1], VipAcquired, "192.0.2.1"),
            (10_400, &[3], DrillLoss, "n3"),
            (13_000, &[3], NodeSuspected, "n1"),
            (13_000, &[3], NodeSuspected, "n2"),
            (15_000, &[3], DrillEnded, "n3"),
            (16_000, &[1, 2], NodeBack, "n3"),
            (16_000, &[3], NodeBack, "n1"),
            (16_000, &[3], NodeBack, "n2"),
            (18_000, &[3], VipAcquired, "192.0.2.1"),
        ],
        "",
    );
    assert_eq!(outline(&incidents), [("drill of node n3", 10_000, Some(16_000))]);
    assert_eq!((incidents[0].detect_ms, incidents[0].recover_ms), (Some(250), Some(400)));
    assert_eq!(incidents[0].moved, ["192.0.2.1 to n1", "slots to n1, n2"]);
}

#[test]
fn unnoticed_drill_does_not_hide_a_later_failure() {
    let incidents = incidents_of(
        &[
            (10_000, &[3], DrillStarted, "n3"),
            (10_300, &[3], NodeSuspected, "n1"),
            (15_000, &[3], DrillEnded, "n3"),
            (50_000, &[1, 2], NodeSuspected, "n3"),
        ],
        "n3",
    );
    assert_eq!(outline(&incidents), [("drill of node n3", 10_000, Some(15_000)), ("node n3 went down", 49_700, None)]);
    assert_eq!((incidents[0].detect_ms, incidents[1].is_drill), (None, false));
}

/// n1 is cut off and returns. Then a backend fails only for n3.
const EARLIER: [Line<'static>; 9] = [
    (10_000, &[2, 3], NodeSuspected, "n1"),
    (10_300, &[1], NodeSuspected, "n2"),
    (10_300, &[1], NodeSuspected, "n3"),
    (11_500, &[1], BackendSuspected, "web/a"),
    (20_000, &[2, 3], NodeBack, "n1"),
    (20_100, &[1], NodeBack, "n2"),
    (20_100, &[1], NodeBack, "n3"),
    (40_000, &[3], BackendSuspected, "web/b"),
    (45_000, &[3], BackendBack, "web/b"),
];

/// Returns the log as a leader with this history writes it.
fn log_of(history: &ClusterHistory) -> IncidentLog {
    let mut log = IncidentLog::newest(history);
    log.update(history);
    log
}

/// Returns a history in which only these nodes respond. The last of them has the log.
fn with_only(nodes: &[&str], log: &IncidentLog, mut history: ClusterHistory) -> ClusterHistory {
    history.nodes.retain(|node| nodes.contains(&node.history.node.as_str()));
    history.nodes.last_mut().unwrap().history.incident_log = log.clone();
    history
}

fn titles(incidents: &[Incident]) -> Vec<String> {
    incidents.iter().map(|one| format!("{} {}", one.number, one.title)).collect()
}

#[test]
fn smaller_side_of_a_partition_has_failed_also_if_a_log_is_missing() {
    let history = with_only(&["n1", "n2"], &IncidentLog::default(), history_of(&EARLIER, ""));
    assert_eq!(titles(&find(&history)), ["1 node n1 went down"]);
}

#[test]
fn incidents_stay_whichever_nodes_respond() {
    let all = history_of(&EARLIER, "");
    let before = find(&all);
    assert_eq!(titles(&before), ["1 node n1 went down", "2 backend web/b went down"]);
    let log = log_of(&all);
    for nodes in [&["n1", "n2", "n3"][..], &["n1", "n2"], &["n2", "n3"], &["n1"], &["n2"], &["n3"]] {
        let history = with_only(nodes, &log, history_of(&EARLIER, ""));
        assert_eq!(format!("{:?}", find(&history)), format!("{before:?}"), "{nodes:?}");
        assert_eq!(log_of(&history).revision(), log.revision(), "{nodes:?}");
    }
}

#[test]
fn new_incident_gets_the_next_number_when_old_events_are_gone() {
    let log = log_of(&history_of(&EARLIER, ""));
    let history = with_only(&["n1", "n2"], &log, history_of(&[(90_000, &[1, 2], NodeSuspected, "n3")], "n3"));
    assert_eq!(titles(&find(&history)), ["1 node n1 went down", "2 backend web/b went down", "3 node n3 went down"]);
    assert!(log_of(&history).revision() > log.revision());
}

#[test]
fn events_that_arrive_late_shift_no_number() {
    let lines = [&EARLIER[..], &[(46_000, &[1, 2], NodeSuspected, "n3")]].concat();
    let log = log_of(&with_only(&["n1", "n2"], &IncidentLog::default(), history_of(&lines, "n3")));
    let incidents = find(&with_only(&["n1", "n2", "n3"], &log, history_of(&lines, "n3")));
    assert_eq!(titles(&incidents), ["1 node n1 went down", "3 backend web/b went down", "2 node n3 went down"]);
}

#[test]
fn open_incident_ends_although_a_reporter_has_died() {
    let lines: [Line<'_>; 2] = [(10_000, &[2, 1], NodeSuspected, "n3"), (30_000, &[1], NodeBack, "n3")];
    let log = log_of(&history_of(&lines[..1], "n3"));
    let incidents = find(&with_only(&["n1", "n3"], &log, history_of(&lines, "")));
    assert_eq!(outline(&incidents), [("node n3 went down", 9700, Some(30_000))]);
    assert_eq!(stages(&incidents[0]), [Stage::LastSeen, Stage::Suspected, Stage::Switched, Stage::Back]);

    for (failing, end) in [("n3", None), ("", Some(10_001))] {
        let without_events = with_only(&["n1"], &log, history_of(&[], failing));
        assert_eq!(outline(&find(&without_events)), [("node n3 went down", 9700, end)]);
    }
}

#[test]
fn copy_of_the_log_has_the_times_of_its_own_node() {
    let mut history = with_only(&["n1", "n2"], &log_of(&history_of(&EARLIER, "")), history_of(&[], ""));
    history.nodes[1].here_ms += 500;
    assert_eq!(outline(&find(&history))[0], ("node n1 went down", 10_200, Some(20_500)));
}

#[test]
fn full_log_drops_its_oldest_incidents_for_good() {
    let flap = |at_ms| -> [Line<'_>; 2] {
        [(at_ms, &[1], BackendSuspected, "web/a"), (at_ms + 1000, &[1], BackendBack, "web/a")]
    };
    let lines: Vec<Line<'_>> = (1..=log::INCIDENTS_MAX as u64 + 2).flat_map(|round| flap(round * 10_000)).collect();
    let log = log_of(&history_of(&lines, ""));
    let incidents = find(&with_only(&["n1"], &log, history_of(&lines, "")));
    assert!(incidents.iter().map(|one| one.number).eq(3..=log::INCIDENTS_MAX + 2));
}
