//! Servers that pass their checks and fail their clients, and clients that only make it look so.

use std::collections::BTreeSet;

use redirector_config::Protocol;
use redirector_status::problem::ProblemKind;
use simulation::sites::{Flow, Habit, Health, Kind, Outcome, Reply, Segment, ServerId, Site};

use crate::scenarios::{Result, finish, servers_of, start};

/// The service under test. Service 0 has the same pool, and always works.
const SERVICE: usize = 1;

/// What follows the first packet of a flow.
#[derive(Clone, Copy, Debug)]
enum Course {
    Served,
    /// The response takes a second, and the client waits for it.
    Slow,
    /// The client retransmits its SYN.
    SynLost,
    /// The client sends a request, and closes after a second without a response.
    GivesUp,
    /// The client sends a request, and waits for ever.
    Waits,
    /// The server closes without a response.
    Dismissed,
    Nothing,
}

struct Clients {
    site: Site,
    kind: Kind,
    protocol: Protocol,
    /// If there are any, all flows come from the addresses of these.
    regulars: Vec<Flow>,
    opened: u16,
}

impl Clients {
    fn start(kind: Kind, protocol: Protocol) -> Result<Self> {
        let mut site = start(kind, 3, 3, |layout| {
            layout.has_probes = false;
            layout.is_ipv6 = kind == Kind::Tunnels;
            layout.add_service(0, protocol);
        })?;
        site.connect(if protocol == Protocol::Tcp { SERVICE } else { 0 }, 30, Habit::Busy);
        Ok(Self { site, kind, protocol, regulars: Vec::new(), opened: 0 })
    }

    fn with_addresses(mut self, count: usize) -> Self {
        self.regulars = (0..count).map(|_| self.site.new_flow(SERVICE)).collect();
        self
    }

    /// Opens 60 flows each second. Returns the servers that the last ones have reached.
    fn run(&mut self, seconds: u64, course: impl Fn(ServerId, u16) -> Course) -> Result<Vec<ServerId>> {
        let mut reached = BTreeSet::new();
        for _ in 0..seconds {
            reached.clear();
            let mut later = Vec::new();
            for _ in 0..60 {
                let flow = self.next_flow();
                let Outcome::Reached(server) = self.site.send(flow, Segment::Syn) else { panic!("{flow:?} is lost") };
                reached.insert(server);
                later.extend(self.begin(flow, course(server, self.opened)).map(|segment| (flow, segment)));
            }
            self.site.run_for(1)?;
            for (flow, segment) in later {
                self.site.send(flow, segment);
            }
        }
        Ok(reached.into_iter().collect())
    }

    fn next_flow(&mut self) -> Flow {
        self.opened += 1;
        let mut flow = match usize::from(self.opened).checked_rem(self.regulars.len()) {
            Some(index) => self.regulars[index],
            None => self.site.new_flow(SERVICE),
        };
        flow.client.set_port(1024 + self.opened);
        flow
    }

    /// Sends what follows a flow's first packet at once. Returns what its client sends a second later.
    fn begin(&mut self, flow: Flow, course: Course) -> Option<Segment> {
        if self.protocol == Protocol::Tcp && !matches!(course, Course::SynLost | Course::Nothing) {
            if self.kind == Kind::Snat {
                self.site.reply(flow, Reply::SynAck);
            }
            self.site.send(flow, Segment::Request);
        }
        match course {
            Course::Served if self.kind == Kind::Snat => self.site.reply(flow, Reply::Data),
            Course::Dismissed => self.site.reply(flow, Reply::Fin),
            Course::Served => self.site.send(flow, Segment::NextRequest),
            Course::Slow => return Some(Segment::NextRequest),
            Course::SynLost => return Some(Segment::Syn),
            Course::GivesUp => return Some(Segment::Fin),
            Course::Waits | Course::Nothing => return None,
        };
        None
    }

    fn ensure_no_ejection(mut self, course: impl Fn(ServerId, u16) -> Course) -> Result {
        assert_eq!(self.run(14, course)?, [1, 2, 3]);
        assert_eq!(self.site.overridden_services(), 0);
        finish(self.site)
    }
}

fn on_third_server(course: Course) -> impl Fn(ServerId, u16) -> Course {
    move |server, _| if server == 3 { course } else { Course::Served }
}

#[test]
fn backend_that_fails_its_clients_is_ejected_and_returns() -> Result {
    for (fault, kind, protocol, course, seconds) in [
        ("no route to the clients", Kind::Tier, Protocol::Tcp, Course::SynLost, 7),
        ("a filter drops IPv6 clients", Kind::Tunnels, Protocol::Tcp, Course::SynLost, 7),
        ("a filter rejects IPv6 clients", Kind::Tunnels, Protocol::Tcp, Course::Nothing, 8),
        ("frozen, with DSR", Kind::Tier, Protocol::Tcp, Course::GivesUp, 7),
        ("frozen, with NAT", Kind::Nat, Protocol::Tcp, Course::GivesUp, 7),
        ("frozen, with patient clients", Kind::Snat, Protocol::Tcp, Course::Waits, 16),
        ("a proxy before a dead application", Kind::Snat, Protocol::Tcp, Course::Dismissed, 7),
        ("a frozen DNS server", Kind::Snat, Protocol::Udp, Course::Nothing, 8),
    ] {
        let mut clients = Clients::start(kind, protocol)?.with_addresses(20);
        assert_eq!(clients.run(seconds, on_third_server(course))?, [1, 2], "{fault}");
        assert_eq!(servers_of(&mut clients.site, 0), [1, 2, 3], "{fault}: the other service");
        clients.site.await_problem(ProblemKind::ConnectionsFail)?;

        clients.site.run_for(16)?;
        assert_eq!(clients.run(3, |_, _| Course::Served)?, [1, 2, 3], "{fault}: after the repair");
        finish(clients.site)?;
    }
    Ok(())
}

#[test]
fn frozen_udp_server_is_ejected_although_its_clients_keep_their_ports() -> Result {
    let mut clients = Clients::start(Kind::Snat, Protocol::Udp)?.with_addresses(60);
    for second in 0..25 {
        clients.opened = 0;
        let course = if second < 3 { Course::Served } else { Course::Nothing };
        if clients.run(1, on_third_server(course))? == [1, 2] {
            return finish(clients.site);
        }
    }
    panic!("the server still gets datagrams");
}

#[test]
fn udp_flows_leave_a_server_that_fails_its_probe_only_if_it_does_not_answer_them() -> Result {
    let site = start(Kind::Snat, 3, 3, |layout| _ = layout.add_service(0, Protocol::Udp))?;
    let mut clients =
        Clients { site, kind: Kind::Snat, protocol: Protocol::Udp, regulars: Vec::new(), opened: 0 }.with_addresses(60);
    for (health, course, seconds, expected) in [
        (Health::Up, Course::Served, 3, &[1, 2, 3][..]),
        (Health::FailsProbe, Course::Served, 10, &[1, 2, 3]),
        (Health::FailsProbe, Course::Nothing, 25, &[1, 2]),
    ] {
        clients.site.set_health(3, health);
        let mut reached = Vec::new();
        for _ in 0..seconds {
            clients.opened = 0;
            reached = clients.run(1, on_third_server(course))?;
        }
        assert_eq!(reached, expected, "{health:?}, {course:?}");
    }
    Ok(())
}

/// Sends datagrams through n3 for ten seconds. Each server replies through its gateway, if it has one. Returns the
/// servers of the last second.
fn query_behind_nat(site: &mut Site, gateways: &[u8]) -> Result<Vec<ServerId>> {
    let mut reached = BTreeSet::new();
    for _ in 0..10 {
        reached.clear();
        for _ in 0..60 {
            let flow = site.new_flow(0);
            let Outcome::Reached(server) = site.send_by(3, flow, Segment::Syn) else { panic!("{flow:?} is lost") };
            reached.insert(server);
            if let Some(&gateway) = gateways.get(usize::from(server) - 1) {
                site.count_reply(gateway, server);
            }
        }
        site.run_for(1)?;
    }
    Ok(reached.into_iter().collect())
}

#[test]
fn replies_count_whichever_node_is_the_gateway() -> Result {
    let mut site = start(Kind::Nat, 3, 3, |layout| layout.services[0].protocol = Protocol::Udp)?;
    assert_eq!(query_behind_nat(&mut site, &[3, 2, 1])?, [1, 2, 3]);
    site.kill_agent(1);
    assert_eq!(query_behind_nat(&mut site, &[3, 2, 1])?, [1, 2, 3], "a gateway cannot report");
    site.repair_nodes()?;
    assert_eq!(query_behind_nat(&mut site, &[1, 1])?, [1, 2], "b3 is frozen");
    Ok(())
}

#[test]
fn backend_that_fails_its_trial_stays_out_longer() -> Result {
    let mut clients = Clients::start(Kind::Tier, Protocol::Tcp)?;
    clients.run(24, on_third_server(Course::SynLost))?;
    let mut used_for_s = 0;
    for _ in 0..60 {
        used_for_s += u32::from(clients.run(1, on_third_server(Course::SynLost))?.contains(&3));
    }
    assert!((1..=10).contains(&used_for_s), "{used_for_s}");
    finish(clients.site)
}

#[test]
fn frozen_backend_stays_reported_during_its_trial() -> Result {
    let mut clients = Clients::start(Kind::Snat, Protocol::Tcp)?;
    clients.run(18, on_third_server(Course::Waits))?;
    let mut had_trial = false;
    for second in 0..25 {
        had_trial |= clients.run(1, on_third_server(Course::Waits))?.contains(&3);
        let problems = clients.site.problems();
        assert!(problems.iter().any(|problem| problem.kind == ProblemKind::ConnectionsFail), "second {second}");
    }
    assert!(had_trial);
    finish(clients.site)
}

/// Opens one flow a second. Three nodes and three servers share them, so no path of a node sees more than a few.
/// Returns the server of each flow, and the subjects that `status` names a second later.
fn trickle(
    clients: &mut Clients,
    seconds: u64,
    course: impl Fn(ServerId) -> Course,
) -> Result<Vec<(ServerId, String)>> {
    let mut named = Vec::new();
    for _ in 0..seconds {
        let flow = clients.next_flow();
        let Outcome::Reached(server) = clients.site.send(flow, Segment::Syn) else { panic!("{flow:?} is lost") };
        let later = clients.begin(flow, course(server));
        clients.site.run_for(1)?;
        if let Some(segment) = later {
            clients.site.send(flow, segment);
        }
        let subjects: BTreeSet<String> = clients.site.problems().into_iter().map(|problem| problem.subject).collect();
        named.push((server, subjects.into_iter().collect()));
    }
    Ok(named)
}

#[test]
fn pool_that_fails_a_client_each_second_is_reported_within_5_s_and_until_its_repair() -> Result {
    for course in [Course::SynLost, Course::GivesUp] {
        let mut clients = Clients::start(Kind::Tier, Protocol::Tcp)?.with_addresses(5);
        trickle(&mut clients, 15, |_| Course::Served)?;
        let named = trickle(&mut clients, 40, |_| course)?;
        assert!(named[4..].iter().all(|(_, subject)| subject == "p0"), "{course:?}: {named:?}");
        assert_eq!(clients.site.overridden_services(), 0);

        clients.run(4, |_, _| Course::Served)?;
        assert!(clients.site.is_well(), "{:?}", clients.site.problems());
        finish(clients.site)?;
    }
    Ok(())
}

#[test]
fn backend_with_few_clients_is_reported_after_its_third_failure() -> Result {
    let mut clients = Clients::start(Kind::Tier, Protocol::Tcp)?.with_addresses(2);
    let named = trickle(&mut clients, 40, |server| if server == 3 { Course::SynLost } else { Course::Served })?;
    let (third, _) = named.iter().enumerate().filter(|(_, (server, _))| *server == 3).nth(2).expect("b3 gets flows");
    assert!(named[third + 1..].iter().take(15).all(|(_, subject)| subject == "p0/b3"), "{named:?}");
    assert!(named[..third].iter().all(|(_, subject)| subject.is_empty()), "{named:?}");
    Ok(())
}

#[test]
fn last_backend_is_not_ejected() -> Result {
    let mut clients = Clients::start(Kind::Tier, Protocol::Tcp)?;
    assert_eq!(clients.run(8, |server, _| if server == 1 { Course::Served } else { Course::SynLost })?, [1]);
    assert_eq!(clients.run(25, |_, _| Course::SynLost)?, [1, 2, 3]);
    finish(clients.site)
}

#[test]
fn only_active_backend_is_named_if_its_clients_fail() -> Result {
    let mut clients = Clients::start(Kind::Database, Protocol::Tcp)?;
    assert_eq!(clients.run(7, |_, _| Course::SynLost)?, [1]);
    assert!(clients.site.problems().iter().any(|problem| problem.cause.contains("/b1 passes its checks")));
    finish(clients.site)
}

#[test]
fn single_client_ejects_nothing() -> Result {
    for course in [Course::SynLost, Course::GivesUp, Course::Nothing] {
        Clients::start(Kind::Tier, Protocol::Tcp)?.with_addresses(1).ensure_no_ejection(on_third_server(course))?;
    }
    Ok(())
}

#[test]
fn remote_host_with_many_ipv6_addresses_ejects_nothing() -> Result {
    let mut clients = Clients::start(Kind::Tunnels, Protocol::Tcp)?.with_addresses(20);
    for (host, flow) in (1..).zip(&mut clients.regulars) {
        flow.client.set_ip([0x3fff, 0, 0, 0, 0, 0, 0, host].into());
    }
    clients.ensure_no_ejection(on_third_server(Course::SynLost))
}

#[test]
fn floods_eject_nothing() -> Result {
    for (kind, protocol, forged) in [
        (Kind::Tier, Protocol::Tcp, Course::Nothing),
        (Kind::Tier, Protocol::Tcp, Course::SynLost),
        (Kind::Snat, Protocol::Udp, Course::Nothing),
    ] {
        let course = |_, number| if number % 10 == 0 { Course::Served } else { forged };
        Clients::start(kind, protocol)?.ensure_no_ejection(course)?;
    }
    Ok(())
}

#[test]
fn one_way_services_eject_nothing() -> Result {
    Clients::start(Kind::Snat, Protocol::Udp)?.ensure_no_ejection(|_, _| Course::Nothing)?;
    Clients::start(Kind::Snat, Protocol::Tcp)?.ensure_no_ejection(|_, _| Course::Waits)
}

#[test]
fn idle_and_slow_connections_eject_nothing() -> Result {
    for course in [Course::Nothing, Course::Slow, Course::Waits] {
        Clients::start(Kind::Tier, Protocol::Tcp)?.ensure_no_ejection(on_third_server(course))?;
    }
    Ok(())
}
