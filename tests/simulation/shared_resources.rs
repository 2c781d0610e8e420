//! An attack on each resource that services share. The other services must not notice it.

use redirector_config::Protocol::{Tcp, Udp};
use redirector_config::Scheduler;
use redirector_ebpf::reason::Reason;
use simulation::sites::Segment;
use simulation::sites::isolation::Proof::{Counted, FullTable, ReplicationOverflow};
use simulation::sites::isolation::Step::{Oversize, RequestFragment};
use simulation::sites::isolation::{Attack, Siege, Step};

use crate::scenarios::Result;

const SYN: Step = Step::Request(Segment::Syn);
const DATA: Step = Step::Request(Segment::Ack);
const DSR: &str = "mode = 'l2'";

/// It lasts for longer than the interval of flow scans.
const TABLE_FLOOD: Attack = Attack {
    mode: "mode = 'snat'",
    protocol: Tcp,
    scheduler: Scheduler::Hash,
    backends: 1,
    nodes: 2,
    follows_reboot: false,
    flows: 4096,
    limits: "",
    first: &[SYN],
    then: &[],
    is_from_innocent_address: false,
    flows_per_second: 2000,
    rounds: 60,
    proof: FullTable,
};

const BURST: Attack = Attack { nodes: 1, rounds: 10, ..TABLE_FLOOD };

/// Neither the flow table nor the limit of replies may run out before the ports.
const PORT_FLOOD: Attack = Attack {
    protocol: Udp,
    backends: 24,
    flows: 1 << 16,
    limits: "[limits]\nreplies_per_second = 0",
    first: &[DATA],
    flows_per_second: 20_000,
    proof: Counted(Reason::SnatPortsExhausted),
    ..BURST
};

/// Runs an attack in both families, with and without agents.
fn withstand(attack: Attack) -> Result {
    for is_ipv6 in [false, true] {
        println!("with agents, IPv6: {is_ipv6}");
        Siege::start(attack, is_ipv6)?.run()?;

        if !matches!(attack.proof, ReplicationOverflow) {
            println!("without agents");
            let mut siege = Siege::start(attack, is_ipv6)?;
            siege.kill_agents();
            siege.run()?;
        }
    }
    Ok(())
}

macro_rules! attacks {
    ($($name:ident: $attack:expr,)*) => {
        $(#[test] fn $name() -> Result { withstand($attack) })*
    };
}

attacks! {
    flow_table_by_syns: TABLE_FLOOD,
    flow_table_by_syns_within_a_round_trip: Attack { flows: 2048, flows_per_second: 20_000, ..BURST },
    flow_table_by_forged_connections: Attack { mode: DSR, first: &[SYN, DATA, DATA], ..TABLE_FLOOD },
    flow_table_by_udp_streams: Attack { protocol: Udp, first: &[DATA], then: &[DATA], ..TABLE_FLOOD },
    places_of_boot_ports: Attack { follows_reboot: true, ..PORT_FLOOD },
    table_of_fragments: Attack {
        mode: DSR, protocol: Udp, scheduler: Scheduler::PerDatagram, flows_per_second: 90_000, rounds: 2,
        first: &[RequestFragment(0)], then: &[RequestFragment(1)], proof: Counted(Reason::FragmentWithoutFirst), ..BURST
    },
    identifications: Attack {
        protocol: Udp, scheduler: Scheduler::PerDatagram, follows_reboot: true, flows_per_second: 20_000,
        first: &[RequestFragment(0)], proof: Counted(Reason::SnatNoIdentification), ..BURST
    },
    limit_of_new_flows: Attack {
        limits: "[limits]\nnew_flows_per_second = 1000", proof: Counted(Reason::NewFlowLimit), ..BURST
    },
    limit_of_a_source: Attack {
        limits: "[limits]\nnew_flows_per_source = 1000", is_from_innocent_address: true,
        proof: Counted(Reason::SourceLimit), ..BURST
    },
    limit_of_inserts: Attack {
        limits: "[limits]\nflow_inserts_per_second = 1000", proof: Counted(Reason::FlowInsertLimit), ..BURST
    },
    limit_of_replies: Attack { protocol: Udp, first: &[Oversize], proof: Counted(Reason::MtuExceeded), ..BURST },
    flow_replication: Attack {
        mode: DSR, nodes: 2, flows: 1 << 17, first: &[SYN, DATA], flows_per_second: 100_000, rounds: 2,
        proof: ReplicationOverflow, ..BURST
    },
}

/// It takes seconds, so it runs only once.
#[test]
fn places_of_main_ports() -> Result {
    Siege::start(Attack { rounds: 155, ..PORT_FLOOD }, false)?.run()
}
