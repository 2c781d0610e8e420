//! Meters and rules of several nodes on one segment, in virtual time.

use std::net::IpAddr;

use siphasher::sip::SipHasher13;

use super::meter::{INTERVAL, LinkMeter, Role, Target};
use super::*;

/// Index of the router among the hosts.
const ROUTER: usize = 9;
const SEEDS: u64 = 20;

#[derive(Default)]
struct Node {
    meter: LinkMeter,
    rule: EligibilityRule,
    verdict: Verdict,
    /// Replies that it has not read yet.
    replies: Vec<(IpAddr, u64)>,
    heard: [Option<PeerCondition>; 3],
    is_cut_off: bool,
    lacks_carrier: bool,
    reaches_no_backend: bool,
    is_critical: bool,
    is_overloaded: bool,
    has_receive_drops: bool,
    is_stalled: bool,
}

#[derive(Default)]
struct Network {
    /// Loss by host, in per cent.
    outbound: [u64; ROUTER + 1],
    inbound: [u64; ROUTER + 1],
    draws: u64,
}

impl Network {
    fn percent(&mut self) -> u64 {
        self.draws += 1;
        SipHasher13::new().hash(&self.draws.to_le_bytes()) % 100
    }

    fn delivers(&mut self, from: usize, to: usize) -> bool {
        self.percent() >= self.outbound[from] && self.percent() >= self.inbound[to]
    }
}

struct Site {
    nodes: Vec<Node>,
    /// The hosts that get pings.
    hosts: Vec<usize>,
    network: Network,
    now: Time,
    /// How often a node has left or returned.
    moves: usize,
}

fn address(host: usize) -> IpAddr {
    [192, 0, 2, host as u8].into()
}

impl Site {
    fn new(nodes: usize, hosts: &[usize], seed: u64) -> Self {
        let mut site = Self {
            nodes: (0..nodes).map(|_| Node::default()).collect(),
            hosts: hosts.to_vec(),
            network: Network { draws: seed << 32, ..Network::default() },
            now: Time::from_secs(100),
            moves: 0,
        };
        (0..nodes).for_each(|node| site.restart(node));
        site.run(3.0);
        site
    }

    /// Returns sites with three nodes, and with two nodes and a router.
    fn all() -> impl Iterator<Item = Self> {
        (0..SEEDS).map(|seed| Self::new(3, &[0, 1, 2], seed)).chain(Self::pairs())
    }

    fn pairs() -> impl Iterator<Item = Self> {
        (0..SEEDS).map(|seed| Self::new(2, &[0, 1, ROUTER], seed))
    }

    fn restart(&mut self, node: usize) {
        let target = |&host: &usize| {
            let role = if host == ROUTER { Role::Router } else { Role::Neighbour };
            Target { interface: "eth0".to_owned(), address: address(host), role }
        };
        self.nodes[node] = Node::default();
        self.nodes[node].meter.set_targets(self.hosts.iter().filter(|host| **host != node).map(target).collect());
    }

    /// Returns the nodes that are out after this time.
    fn run(&mut self, seconds: f64) -> Vec<usize> {
        let end = self.now + Duration::from_secs_f64(seconds);
        while self.now < end {
            self.now += INTERVAL;
            (0..self.nodes.len()).for_each(|node| self.step(node));
        }
        (0..self.nodes.len()).filter(|node| self.nodes[*node].verdict != Verdict::Serves).collect()
    }

    fn step(&mut self, me: usize) {
        let now = self.now;
        let node = &mut self.nodes[me];
        if node.is_stalled {
            return;
        }
        node.replies.drain(..).for_each(|(from, number)| node.meter.handle_reply(from, number, now));
        for (target, number) in node.meter.begin_round(now) {
            node.meter.handle_sent(target.address, now);
            let host = (0..=ROUTER).find(|host| address(*host) == target.address).unwrap();
            if self.network.delivers(me, host)
                && self.network.delivers(host, me)
                && !(node.is_cut_off && host == ROUTER)
            {
                node.replies.push((target.address, number));
            }
        }

        let mut links = LinkReading { check_interval: Duration::from_millis(500), ..node.meter.reading(now) };
        links.has_receive_drops = node.has_receive_drops;
        if node.reaches_no_backend {
            links.reach = links.reach.without_backends();
        }
        if node.lacks_carrier {
            links.reach = Reach::NoCarrier;
        }
        let health = if node.is_critical { 25 } else { 100 };
        let own = OwnCondition {
            node: NodeId(me as u8 + 1),
            health,
            is_critical: node.is_critical,
            is_overloaded: node.is_overloaded,
            links,
        };
        let mut peers: Vec<PeerCondition> = node.heard.into_iter().flatten().collect();
        peers.retain(|peer| now - peer.reported_at.unwrap() < REPORT_LIFETIME);
        let verdict = node.rule.step(&own, &peers, now);
        self.moves += usize::from((verdict == Verdict::Serves) != (node.verdict == Verdict::Serves));
        node.verdict = verdict;

        let grade = LinkGrade { reach: links.reach, gaps: links.gaps, is_out: verdict.is_link_fault() };
        let report = PeerCondition {
            node: own.node,
            health,
            links: LinkGrade::of(grade.byte()),
            is_alive: true,
            is_draining: false,
            is_drained: false,
            reported_at: Some(now),
        };
        let is_heartbeat_due = now.as_millis() % 100 < 40;
        for (index, peer) in self.nodes.iter_mut().enumerate() {
            if is_heartbeat_due && index != me && self.network.delivers(me, index) {
                peer.heard[me] = (verdict == Verdict::Serves).then_some(report);
            }
        }
    }
}

#[test]
fn lossy_node_leaves_once_and_returns_after_the_repair() {
    for (outbound, inbound, seconds) in [(20, 0, 4.0), (0, 20, 4.0), (50, 0, 3.0), (50, 50, 4.0), (5, 0, 30.0)] {
        for mut site in Site::all() {
            site.network.outbound[0] = outbound;
            site.network.inbound[0] = inbound;
            assert_eq!(site.run(seconds), [0], "{outbound} % and {inbound} %");
            site.run(40.0);
            assert_eq!(site.moves, 1, "{outbound} % and {inbound} %");
            assert_eq!(site.nodes[1].meter.findings(site.now), []);
            site.network = Network::default();
            assert!(site.run(11.0).is_empty());
            assert_eq!(site.moves, 2);
        }
    }
}

#[test]
fn repaired_node_replaces_the_next_lossy_one() {
    for mut site in Site::pairs() {
        for (node, loss) in [(0, 50), (1, 20), (0, 20)] {
            site.network.outbound[node] = loss;
            assert_eq!(site.run(5.0), [node]);
            site.network.outbound[node] = 0;
            assert!(site.run(11.0).is_empty());
        }
    }
}

#[test]
fn shared_loss_moves_nothing() {
    for loss in [1, 2, 20, 50] {
        for mut site in Site::all() {
            site.network.outbound[..3].fill(loss);
            site.run(40.0);
            if loss >= 20 {
                site.restart(1);
            }
            site.run(10.0);
            site.network = Network::default();
            site.run(35.0);
            assert_eq!(site.moves, 0, "{loss} %");
        }
    }
}

#[test]
fn two_nodes_without_a_third_host_only_report_loss() {
    let mut site = Site::new(2, &[0, 1], 0);
    // Its firewall drops the replies, so it looks clean.
    site.nodes[0].meter.set_targets(Vec::new());
    site.network.outbound[0] = 20;
    site.run(30.0);
    assert_eq!(site.moves, 0);
    assert!(site.nodes[1].meter.findings(site.now)[0].is_certain);
}

#[test]
fn stalls_and_outages_of_others_move_nothing() {
    for mut site in Site::pairs() {
        for _ in 0..400 {
            site.nodes.iter_mut().for_each(|node| node.is_stalled = site.network.percent() < 30);
            if site.network.percent() < 10 {
                site.network.outbound[ROUTER] = 100 - site.network.outbound[ROUTER];
            }
            let seconds = site.network.percent() as f64 / 100.0;
            site.run(seconds);
        }
        assert_eq!(site.moves, 0);
    }
}

#[test]
fn partitions_are_no_loss() {
    let mut site = Site::new(3, &[0, 1, 2], 0);
    for seconds in [0.1, 0.5, 2.0, 20.0].repeat(3) {
        site.network.outbound[0] = 100;
        site.run(seconds);
        site.network.outbound[0] = 0;
        site.run(3.0);
    }
    assert_eq!(site.moves, 0);
}

#[test]
fn late_and_reordered_replies_are_no_loss() {
    let mut site = Site::new(1, &[ROUTER], 0);
    let node = &mut site.nodes[0];
    for _ in 0..100 {
        for (target, number) in node.meter.begin_round(site.now) {
            node.meter.handle_sent(target.address, site.now);
            node.replies.push((target.address, number));
        }
    }
    node.replies.sort_by_key(|(_, number)| number % 2);
    node.replies.iter().for_each(|(from, number)| node.meter.handle_reply(*from, *number, site.now));
    assert_eq!(node.meter.reading(site.now), LinkReading { reach: Reach::All, ..LinkReading::default() });
}

#[test]
fn node_without_router_or_carrier_leaves_unless_all_are() {
    let cut_off: fn(&mut Node) -> &mut bool = |node| &mut node.is_cut_off;
    for (fault, seconds) in [(cut_off, 1.6), (|node| &mut node.lacks_carrier, 0.5)] {
        let mut site = Site::new(2, &[0, 1, ROUTER], 0);
        *fault(&mut site.nodes[0]) = true;
        assert_eq!(site.run(seconds), [0]);
        *fault(&mut site.nodes[0]) = false;
        assert!(site.run(2.5).is_empty());

        for (node, is_faulty, seconds) in [(0, true, 0.1), (1, true, 5.0), (0, false, 2.0), (1, false, 5.0)] {
            *fault(&mut site.nodes[node]) = is_faulty;
            site.run(seconds);
        }
        assert_eq!(site.moves, 2);
    }
}

#[test]
fn node_without_router_leaves_as_soon_as_its_peer_reports_again() {
    let mut site = Site::new(2, &[0, 1, ROUTER], 0);
    site.nodes[1].is_stalled = true;
    site.run(2.0);
    site.nodes[0].is_cut_off = true;
    assert!(site.run(10.0).is_empty());
    site.nodes[1].is_stalled = false;
    assert_eq!(site.run(1.5), [0]);
}

/// Returns three nodes without a router, with one, and with one that answers no ping.
fn sites_by_router() -> [Site; 3] {
    let mut unanswered = Site::new(3, &[0, 1, 2, ROUTER], 0);
    unanswered.network.inbound[ROUTER] = 100;
    unanswered.run(3.0);
    [Site::new(3, &[0, 1, 2], 0), Site::new(3, &[0, 1, 2, ROUTER], 0), unanswered]
}

#[test]
fn nodes_that_reach_no_backend_leave_to_one_that_does() {
    for mut site in sites_by_router() {
        site.nodes[1].reaches_no_backend = true;
        site.nodes[2].reaches_no_backend = true;
        assert_eq!(site.run(1.0), [1, 2]);
        site.nodes.iter_mut().for_each(|node| node.reaches_no_backend = false);
        assert!(site.run(2.5).is_empty());
        assert_eq!(site.moves, 4);
    }
}

#[test]
fn death_of_the_only_backend_moves_nothing() {
    for mut site in sites_by_router() {
        for is_dead in [true, false] {
            for (node, seconds) in [(0, 0.24), (1, 0.28), (2, 5.0)] {
                site.nodes[node].reaches_no_backend = is_dead;
                site.run(seconds);
            }
        }
        assert_eq!(site.moves, 0);
    }
}

#[test]
fn node_that_can_reroute_is_better_than_one_without_clients() {
    let mut site = Site::new(2, &[0, 1, ROUTER], 0);
    site.nodes[0].reaches_no_backend = true;
    assert_eq!(site.run(1.0), [0]);
    site.nodes[1].is_cut_off = true;
    assert_eq!(site.run(3.0), [1]);
}

#[test]
fn lossy_node_serves_if_its_peer_is_dead_or_worse() {
    let faults: [fn(&mut Node); 3] =
        [|node| node.is_stalled = true, |node| node.is_cut_off = true, |node| node.is_critical = true];
    for fault in faults {
        let mut site = Site::new(2, &[0, 1, ROUTER], 0);
        site.network.outbound[0] = 20;
        assert_eq!(site.run(5.0), [0]);
        fault(&mut site.nodes[1]);
        assert!(!site.run(2.1).contains(&0));
        let expected = if site.nodes[1].is_stalled { vec![] } else { vec![1] };
        assert_eq!(site.run(10.0), expected);
    }
}

#[test]
fn overloaded_node_keeps_its_traffic_only_while_its_queues_overflow() {
    let mut site = Site::new(3, &[0, 1, 2], 0);
    site.nodes[0].is_overloaded = true;
    site.nodes[0].has_receive_drops = true;
    site.network.inbound[0] = 20;
    assert!(site.run(10.0).is_empty());
    site.nodes[0].has_receive_drops = false;
    assert_eq!(site.run(15.0), [0]);
}

#[test]
fn only_the_lossy_node_suspects_loss_within_a_second() {
    for percent in [20, 50] {
        for mut site in Site::all() {
            site.network.inbound[0] = percent;
            site.network.outbound[0] = percent;
            site.run(1.0);
            assert!(site.nodes[0].meter.suspects_loss(site.now));
            assert!(!site.nodes[1].meter.suspects_loss(site.now));
        }
    }
}

#[test]
fn past_outage_of_the_peer_does_not_delay_the_handover() {
    for mut site in Site::pairs() {
        for (percent, seconds) in [(100, 0.2), (0, 1.0), (100, 0.2), (0, 6.0)] {
            site.network.outbound[1] = percent;
            site.run(seconds);
        }
        site.network.outbound[0] = 20;
        assert_eq!(site.run(4.0), [0]);
    }
}

#[test]
fn peers_are_lossier_only_if_none_has_a_comparable_link() {
    for (gaps, own_gaps, expected) in [(&[49][..], 0, true), (&[49, 0], 0, false), (&[49], 49, false), (&[], 0, false)]
    {
        let peers: Vec<LinkGrade> = gaps.iter().map(|&gaps| LinkGrade { gaps, ..LinkGrade::of(0) }).collect();
        assert_eq!(super::are_all_lossier(&peers, own_gaps), expected, "{gaps:?} beside {own_gaps}");
    }
}

#[test]
fn lossy_node_stays_lossy_when_only_its_peer_still_replies() {
    for mut site in Site::pairs() {
        site.network.outbound[0] = 50;
        assert_eq!(site.run(5.0), [0]);
        site.nodes[0].is_cut_off = true;
        for _ in 0..100 {
            site.run(0.1);
            assert_eq!(site.nodes[0].verdict, Verdict::Lossy);
        }
    }
}
