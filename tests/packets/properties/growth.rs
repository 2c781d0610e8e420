//! The work for a configuration grows with its size, not with its square: sites have thousands of services.

use std::hint::black_box;
use std::time::Duration;

use fixtures::node;
use redirector_base::clock::thread_cpu_time;

/// Returns a configuration with this many services. Each has a VIP and a pool of its own.
fn site(services: usize) -> String {
    let mut text = "[node]\nid = 1\n[cluster]\nkey = \"000102030405060708090a0b0c0d0e0f\"\n\
                    [map_sizes]\npools = 4096\nvips = 4096\nservices = 4096\n\
                    [[interface]]\nname = \"eth0\"\n"
        .to_owned();
    for service in 0..services {
        let vip = format!("198.18.{}.{}", service / 250, service % 250 + 1);
        text += &format!(
            "[[vip]]\naddress = \"{vip}\"\n[[service]]\nname = \"s{service}\"\nvip = \"{vip}\"\nprotocol = \"tcp\"\n\
             ports = 80\npool = \"p{service}\"\n[[pool]]\nname = \"p{service}\"\n"
        );
        for backend in 1..=4 {
            text += &format!("[[pool.backend]]\nname = \"b{backend}\"\naddress = \"10.0.0.{backend}\"\n");
        }
    }
    text
}

/// Returns the CPU time for reading the configuration and computing its tables.
fn time_for(services: usize) -> Duration {
    let text = site(services);
    let measure = |_| {
        let started = thread_cpu_time();
        black_box(node::desired(&node::parse(&text)));
        thread_cpu_time() - started
    };
    (0..5).map(measure).min().expect("there are several rounds")
}

#[test]
fn eight_times_the_services_take_less_than_24_times_as_long() {
    let few = time_for(250);
    let many = time_for(2_000);
    assert!(many < 24 * few, "250 services take {few:?}, 2,000 take {many:?}");
}
