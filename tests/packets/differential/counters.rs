//! The traffic of services and backends, in the block of a CPU and in the counters that all CPUs share.

use fixtures::node;
use fixtures::packet::tcp;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::Traffic;
use redirector_ebpf::tables::cpu_block::{BACKENDS_PER_CPU, SERVICES_PER_CPU};
use redirector_ebpf::tables::names::{NameKey, kind};
use redirector_tables::desired::compile;
use redirector_tables::desired::ids::Registry;

use crate::kernel::Kernel;
use crate::sites::ENDS;

#[test]
#[ignore = "needs root"]
fn ids_on_both_sides_of_the_bound_have_their_own_counters() {
    let [service_bound, backend_bound] = [SERVICES_PER_CPU, BACKENDS_PER_CPU].map(|bound| bound as u16);
    let ids = [("tcp4", service_bound, "v4/b", backend_bound), ("tcp6", service_bound - 1, "v6/b", backend_bound - 1)];
    let mut registry = Registry::default();
    for (service, service_id, backend, backend_id) in ids {
        registry.insert(NameKey { kind: kind::SERVICE, id: service_id.into() }, service.to_owned());
        registry.insert(NameKey { kind: kind::BACKEND, id: backend_id.into() }, backend.to_owned());
    }
    let config = node::snat_configuration(1);
    let desired = compile(&config, config.cluster.key.unwrap().0, &node::links(&config), registry).unwrap();
    let mut host = node::tables_of(desired, &config);
    node::set_ranks(&mut host, [1, 2, 0, 0]);
    let kernel = Kernel::load(&config, &host);

    let counters = &kernel.maps.counters;
    for ((_, service, _, backend), [client, vip, ..]) in ids.into_iter().zip(ENDS) {
        let syn = tcp(client, vip).sized(0).syn();
        kernel.run(&syn.bytes());
        let expected = Traffic { packets: 1, bytes: syn.ip_bytes().len() as u64, connections: 1 };
        let none = Traffic::default();
        assert_eq!(counters.service(service), expected, "service {service}");
        assert_eq!(counters.backend(backend), [expected, none, none, none], "backend {backend}");
    }
    assert_eq!(kernel.counted(Reason::Served), 2);
    assert_eq!(counters.service(Traffic::ALL_SERVICES as u16), Traffic { connections: 2, ..Traffic::default() });
}
