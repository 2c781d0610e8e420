//! Checks of a host under virtual time, and packets of both IP versions.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use redirector_base::net::packet::{IpPacket, port};
use redirector_config::L4CheckTiming;
use redirector_ebpf::packet::protocol;
use redirector_ebpf::tables::Path;
use redirector_ebpf::tables::path::kind;
use redirector_ebpf::tables::snat::CHECK_PORTS;
use redirector_node::path_health::host_check::{HostCheck, HostResults, OwnLoss, ResponseKind, new_machine};
use redirector_node::path_health::service_results::ServiceResults;
use redirector_policy::backend::check_result::CheckResult;
use redirector_policy::backend::verdict::{BackendVerdict, ServerState};
use redirector_tables::desired::checks::{CHECK_TTL, CheckedHost, CheckedService, Expected};
use redirector_types::time::Time;

use super::host::{Frames, Host};
use super::packet::{Request, Response, Secret, read, write};
use crate::backend::probe::ProbeResults;
use crate::path_frame::FrameAddresses;

const TIMING: L4CheckTiming = L4CheckTiming::DEFAULT;
/// Time between two looks at the host.
const STEP: Duration = Duration::from_millis(10);
const SECOND: Duration = Duration::from_secs(1);

fn service(port: u16, expected: Expected) -> CheckedService {
    CheckedService { source: [10, 0, 0, 1].into(), vip: [192, 0, 2, 10].into(), port, expected }
}

/// A host and the time. Each port is a service, whose id is the port.
struct Simulation {
    now: Time,
    results: ServiceResults<ProbeResults>,
    host: HostCheck<ProbeResults>,
    answers_arp: bool,
    drops: bool,
    is_link_lossy: bool,
    asked: usize,
}

impl Simulation {
    fn new(services: &[CheckedService]) -> Self {
        Self::of(HostCheck::new(TIMING, false), services)
    }

    fn of(mut host: HostCheck<ProbeResults>, services: &[CheckedService]) -> Self {
        let now = Time::from_secs(1000);
        let new_results = || Arc::new(ProbeResults::new("service", new_machine(TIMING, now)));
        let all: HostResults<_> = services.iter().map(|service| (*service, new_results())).collect();
        let results = ServiceResults(all.iter().map(|(service, results)| (service.port, results.clone())).collect());
        host.configure(all, Duration::ZERO, 0.0, now);
        Self { now, results, host, answers_arp: false, drops: false, is_link_lossy: false, asked: 0 }
    }

    fn closed(&self) -> Vec<u16> {
        self.results.closed(&BTreeSet::new(), self.now).into_iter().collect()
    }

    /// Runs for this time, or until the result is `until`. `response` gives the host's responses to a request.
    fn run(
        &mut self,
        limit: Duration,
        until: Option<CheckResult>,
        response: impl Fn(&CheckedService) -> Vec<ResponseKind>,
    ) -> Duration {
        let began = self.now;
        while self.now - began < limit && until != Some(self.results.result()) {
            let own_loss = OwnLoss { dropped_at: self.drops.then_some(self.now), is_link_lossy: self.is_link_lossy };
            let due_checks: Vec<_> = std::iter::from_fn(|| self.host.next(self.now, own_loss)).collect();
            self.now += STEP;
            self.asked += due_checks.len();
            for due_check in due_checks {
                let CheckedService { vip, port, .. } = due_check.service;
                for kind in response(&due_check.service) {
                    self.host.answered(self.now, (vip, port), kind);
                }
                if due_check.asks_neighbour && self.answers_arp {
                    self.host.neighbour_answered(self.now);
                }
            }
        }
        self.now - began
    }
}

/// The responses of hosts.
const ACCEPTS: &[ResponseKind] = &[ResponseKind::Accepted];
const REFUSES: &[ResponseKind] = &[ResponseKind::Refused];
const NO_RESPONSE: &[ResponseKind] = &[];
const CLOSED_UDP: &[ResponseKind] = &[ResponseKind::Refused, ResponseKind::DatagramRefused];

#[test]
fn dead_process_and_dead_host_are_noticed_within_a_second() {
    let ms = Duration::from_millis;
    let timed_out = TIMING.detection_time();
    assert_eq!(timed_out, (ms(450), ms(950)));
    for (name, expected, good, bad, noticed) in [
        ("closed port", Expected::Connection, ACCEPTS, REFUSES, ms(300)..ms(800)),
        ("dead host", Expected::Connection, ACCEPTS, NO_RESPONSE, timed_out.0..timed_out.1),
        ("closed UDP port", Expected::OpenUdpPort, REFUSES, CLOSED_UDP, timed_out.0..timed_out.1),
        ("dead host with a UDP service", Expected::OpenUdpPort, REFUSES, NO_RESPONSE, timed_out.0..timed_out.1),
        ("dead host with a range of ports", Expected::Response, REFUSES, NO_RESPONSE, timed_out.0..timed_out.1),
    ] {
        let mut seen: Option<Range<Duration>> = None;
        for moment in (0..500).step_by(10).map(ms) {
            let mut simulation = Simulation::new(&[service(80, expected)]);
            simulation.run(2 * SECOND + moment, None, |_| good.to_vec());
            assert_eq!(simulation.results.result(), CheckResult::Healthy, "{name}");
            let took = simulation.run(5 * SECOND, Some(CheckResult::Unhealthy), |_| bad.to_vec());
            let verdict = simulation.results.failure().map(|failure| failure.verdict);
            assert_eq!(
                verdict,
                Some(if bad == NO_RESPONSE {
                    BackendVerdict::Down
                } else {
                    BackendVerdict::NotReady(ServerState::Refusing)
                }),
                "{name}"
            );
            let seen = seen.get_or_insert(took..took);
            seen.start = seen.start.min(took);
            seen.end = seen.end.max(took);
        }
        let seen = seen.unwrap();
        assert!(noticed.start <= seen.start && seen.end <= noticed.end + 2 * STEP, "{name}: {seen:?}");
    }
}

#[test]
fn lost_packets_do_no_harm() {
    let mut simulation = Simulation::new(&[service(80, Expected::Connection)]);
    simulation.run(2 * SECOND, None, |_| ACCEPTS.to_vec());
    let asked = std::cell::Cell::new(0);
    simulation.run(60 * SECOND, Some(CheckResult::Unhealthy), |_| {
        asked.set(asked.get() + 1);
        if asked.get() % 3 == 0 { ACCEPTS.to_vec() } else { NO_RESPONSE.to_vec() }
    });
    assert_eq!(simulation.results.result(), CheckResult::Healthy);
}

#[test]
fn each_service_has_its_own_result() {
    let services: Vec<_> = (80..90).map(|port| service(port, Expected::Connection)).collect();
    for (failing, response) in [(83..84, REFUSES), (83..84, NO_RESPONSE), (80..89, REFUSES), (81..90, NO_RESPONSE)] {
        let mut simulation = Simulation::new(&services);
        simulation.run(SECOND, None, |_| ACCEPTS.to_vec());
        simulation.run(2 * SECOND, Some(CheckResult::Unhealthy), |service| {
            if failing.contains(&service.port) { response.to_vec() } else { ACCEPTS.to_vec() }
        });
        assert_eq!((simulation.results.result(), simulation.closed()), (CheckResult::Healthy, failing.collect()));
        simulation.run(SECOND, None, |_| ACCEPTS.to_vec());
        assert_eq!(simulation.closed(), [0; 0]);
    }
}

#[test]
fn death_of_a_host_is_noticed_within_a_second_with_any_number_of_services() {
    for count in [2, 3, 16, 700, 2_300] {
        let services: Vec<_> = (1..=count).map(|port| service(port, Expected::Connection)).collect();
        let mut simulation = Simulation::new(&services);
        simulation.run(20 * SECOND, None, |_| ACCEPTS.to_vec());
        assert!(simulation.asked <= 20 * 200, "{} checks of {count} services", simulation.asked);
        let took = simulation.run(20 * SECOND, Some(CheckResult::Unhealthy), |_| NO_RESPONSE.to_vec());
        assert!(took < SECOND, "{took:?} with {count} services");
        assert_eq!(simulation.results.failure().map(|failure| failure.verdict), Some(BackendVerdict::Down));
        assert_eq!(simulation.closed(), [0; 0], "a service seemed to fail by itself");
    }
}

#[test]
fn checks_spread_over_the_interval_again_after_a_stall() {
    let services: Vec<_> = (1..=50).map(|port| service(port, Expected::Connection)).collect();
    let mut simulation = Simulation::new(&services);
    simulation.now += 10 * SECOND;
    simulation.run(SECOND, None, |_| ACCEPTS.to_vec());
    for _ in 0..50 {
        simulation.asked = 0;
        simulation.run(STEP, None, |_| ACCEPTS.to_vec());
        assert_eq!(simulation.asked, 1);
    }
}

#[test]
fn closed_udp_ports_take_turns_but_return_together() {
    let services: Vec<_> = (1..=40).map(|port| service(port, Expected::OpenUdpPort)).collect();
    for seconds in [3, 20, 60] {
        let mut simulation = Simulation::new(&services);
        simulation.run(2 * SECOND, None, |_| CLOSED_UDP.to_vec());
        simulation.asked = 0;
        simulation.run(seconds * SECOND, None, |_| CLOSED_UDP.to_vec());
        assert!(simulation.asked <= seconds as usize, "{} checks in {seconds} s", simulation.asked);
        simulation.run(5 * SECOND, None, |_| REFUSES.to_vec());
        assert_eq!(simulation.closed(), [0; 0], "closed for {seconds} s");
    }
}

#[test]
fn no_service_is_closed_by_a_timeout_of_the_whole_host() {
    for steps in (20..200).step_by(5) {
        let mut simulation = Simulation::new(&[service(7, Expected::OpenUdpPort), service(80, Expected::Connection)]);
        simulation.run(SECOND, None, |_| ACCEPTS.to_vec());
        for step in 0..400 {
            simulation.run(STEP, None, |_| if step < steps { NO_RESPONSE.to_vec() } else { ACCEPTS.to_vec() });
            assert_eq!(simulation.closed(), [0; 0], "step {step}, silent for {steps}");
        }
    }
}

#[test]
fn responses_that_this_node_drops_do_not_count() {
    let mut simulation = Simulation::new(&[service(80, Expected::Connection)]);
    simulation.run(SECOND, None, |_| ACCEPTS.to_vec());
    for (drops, result) in [(true, CheckResult::Healthy), (false, CheckResult::Unhealthy)] {
        simulation.drops = drops;
        simulation.run(5 * SECOND, None, |_| NO_RESPONSE.to_vec());
        assert_eq!(simulation.results.result(), result);
    }
}

#[test]
fn node_with_a_lossy_link_needs_more_timeouts() {
    let mut simulation = Simulation::new(&[service(80, Expected::Connection)]);
    simulation.run(SECOND, None, |_| ACCEPTS.to_vec());
    simulation.is_link_lossy = true;
    for (time, result) in [(3 * SECOND, CheckResult::Healthy), (SECOND, CheckResult::Unhealthy)] {
        simulation.run(time, None, |_| NO_RESPONSE.to_vec());
        assert_eq!(simulation.results.result(), result);
    }
}

#[test]
fn node_with_a_lossy_link_notices_a_closed_udp_port_behind_a_firewall() {
    let mut simulation = Simulation::new(&[service(53, Expected::OpenUdpPort)]);
    simulation.is_link_lossy = true;
    simulation.run(2 * SECOND, None, |_| vec![ResponseKind::DatagramRefused]);
    assert_eq!(simulation.results.result(), CheckResult::Unhealthy);
}

#[test]
fn timeout_of_a_host_that_never_responded_is_ignored_without_an_open_port() {
    for (expected, check_result) in [
        (Expected::Connection, CheckResult::Unhealthy),
        (Expected::Response, CheckResult::Unknown),
        (Expected::OpenUdpPort, CheckResult::Unknown),
    ] {
        let mut simulation = Simulation::new(&[service(53, expected)]);
        simulation.run(10 * SECOND, None, |_| NO_RESPONSE.to_vec());
        assert_eq!(simulation.results.result(), check_result, "{expected:?}");
        assert!(!simulation.results.is_pending(), "{expected:?}");
    }
    // Behind a firewall that drops SYNs, the closed UDP port is still seen, and its end too.
    let mut simulation = Simulation::new(&[service(53, Expected::OpenUdpPort)]);
    let refused = [ResponseKind::DatagramRefused];
    simulation.run(5 * SECOND, Some(CheckResult::Unhealthy), |_| refused.to_vec());
    assert_eq!(simulation.results.result(), CheckResult::Unhealthy);
    simulation.run(5 * SECOND, Some(CheckResult::Healthy), |_| NO_RESPONSE.to_vec());
    assert_eq!(simulation.results.result(), CheckResult::Healthy);
}

#[test]
fn next_hop_tells_about_a_host_whose_firewall_drops_syns() {
    let mut simulation = Simulation::of(HostCheck::new(TIMING, true), &[service(53, Expected::OpenUdpPort)]);
    for (responds, check_result) in [(false, CheckResult::Unhealthy), (true, CheckResult::Healthy)].repeat(2) {
        simulation.answers_arp = responds;
        simulation.run(3 * SECOND, None, |_| NO_RESPONSE.to_vec());
        assert_eq!(simulation.results.result(), check_result);
    }
}

#[test]
fn host_that_limits_its_refusals_is_down_only_once_it_has_died() {
    let verdict = |simulation: &Simulation| simulation.results.failure().map(|failure| failure.verdict);
    for (expected, refusal) in [(Expected::Connection, REFUSES), (Expected::OpenUdpPort, CLOSED_UDP)] {
        let mut simulation = Simulation::of(HostCheck::new(TIMING, true), &[service(80, expected)]);
        simulation.answers_arp = true;
        for _ in 0..3 {
            simulation.run(2 * SECOND, None, |_| refusal.to_vec());
            for _ in 0..600 {
                simulation.run(STEP, None, |_| NO_RESPONSE.to_vec());
                assert!(matches!(verdict(&simulation), Some(BackendVerdict::NotReady(_))), "{expected:?}");
            }
        }

        simulation.answers_arp = false;
        simulation.run(3 * SECOND, None, |_| NO_RESPONSE.to_vec());
        assert_eq!(verdict(&simulation), Some(BackendVerdict::Down), "{expected:?}");
    }
}

#[test]
fn responses_are_recognised() {
    const SECRET: Secret = Secret { first_port: 40_000, number: 0xfedc_ba98 };
    for (source, vip) in [("10.0.0.1", "192.0.2.10"), ("2001:db8::1", "2001:db8::10")] {
        let address = |text: &str| text.parse::<IpAddr>().expect("an address");
        let source = address(source);
        let vip = address(vip);
        let addresses = FrameAddresses::over(&Path::default(), 1, source, vip);
        let (header, icmp) = if source.is_ipv4() { (20, protocol::ICMP) } else { (40, protocol::ICMPV6) };
        let ip = |request| {
            let mut frame = Vec::new();
            write(&mut frame, request, SECRET, 4711, 80, CHECK_TTL, &addresses);
            frame.split_off(14)
        };
        // Turns a packet into one back.
        let back = |packet: &[u8], protocol: u8, payload: &[u8]| {
            let mut packet = packet[..header].to_vec();
            let (at, length) = if source.is_ipv4() { (12, 4) } else { (8, 16) };
            let addresses = packet[at..at + 2 * length].to_vec();
            packet[at..at + length].copy_from_slice(&addresses[length..]);
            packet[at + length..at + 2 * length].copy_from_slice(&addresses[..length]);
            packet[if source.is_ipv4() { 9 } else { 6 }] = protocol;
            [&packet, payload].concat()
        };
        let syn = ip(Request::Syn);
        let sequence = u32::from_be_bytes(syn[header + 4..][..4].try_into().unwrap());
        let reply = |flags: u8, acknowledged: u32| {
            let mut tcp = [0; 20];
            tcp[..2].copy_from_slice(&80u16.to_be_bytes());
            tcp[2..4].copy_from_slice(&SECRET.port(4711).to_be_bytes());
            tcp[8..12].copy_from_slice(&acknowledged.to_be_bytes());
            // The header has five words.
            tcp[12] = 5 << 4;
            tcp[13] = flags;
            back(&syn, protocol::TCP, &tcp)
        };
        let response = |kind| Some(Response { host: 4711, vip, port: 80, kind });
        let next = sequence.wrapping_add(1);
        assert_eq!(read(&reply(0x12, next), SECRET), response(ResponseKind::Accepted));
        assert_eq!(read(&reply(0x14, next), SECRET), response(ResponseKind::Refused));
        assert_eq!(read(&reply(0x10, next), SECRET), None);
        assert_eq!(read(&reply(0x12, next ^ 1 << 20), SECRET), None, "the response to somebody else");
        let unreachable = |code: u8, quoted: &[u8]| {
            let kind = if source.is_ipv4() { 3 } else { 1 };
            back(&syn, icmp, &[&[kind, code, 0, 0, 0, 0, 0, 0], &quoted[..header + 8]].concat())
        };
        let (port, host) = if source.is_ipv4() { (3, 1) } else { (4, 3) };
        assert_eq!(read(&unreachable(port, &syn), SECRET), response(ResponseKind::Refused));
        assert_eq!(read(&unreachable(port, &ip(Request::Datagram)), SECRET), response(ResponseKind::DatagramRefused));
        assert_eq!(read(&unreachable(host, &syn), SECRET), None, "a router does not speak for the host");
        let complete = reply(0x12, next);
        for length in 0..complete.len() - 20 + 13 {
            assert_eq!(read(&complete[..length], SECRET), None);
        }
    }
}

#[test]
fn own_address_stands_in_for_a_source_address_that_may_have_no_holder() {
    let service = service(8080, Expected::Connection);
    let source = IpAddr::from([10, 0, 0, 101]);
    let checks = CheckedHost {
        path: Path { kind: kind::SNAT, ..Path::default() },
        next_hop: service.vip,
        interface: "eth0".to_owned(),
        ifindex: 2,
        mac: 0,
        snat_source: Some(source),
        timing: TIMING,
    };
    for (label, time, responses, holds_source, expected) in [
        ("cold start", Duration::ZERO, NO_RESPONSE, false, &[source, service.source][..]),
        ("serving", 2 * SECOND, ACCEPTS, true, &[source]),
        ("paused", 2 * SECOND, ACCEPTS, false, &[source, service.source]),
        ("handed over because of a firewall", 2 * SECOND, NO_RESPONSE, false, &[source]),
    ] {
        let mut simulation = Simulation::new(&[service]);
        simulation.run(time, None, |_| responses.to_vec());
        let mut host = Host::new(15, Secret { first_port: 65_520, number: 7 }, checks.clone(), simulation.host);
        host.holds_source = holds_source;
        let mut frames = Frames::default();
        host.write(Request::Syn, &service, &mut frames);

        let packets: Vec<_> = frames.buffers.iter().map(|frame| IpPacket::read(&frame[14..]).unwrap()).collect();
        assert_eq!(packets.iter().map(|packet| packet.source).collect::<Vec<_>>(), expected, "{label}");
        for packet in packets {
            assert_eq!(CHECK_PORTS.contains(&port(packet.bytes, 0).unwrap()), packet.source == source, "{label}");
        }
    }
}
