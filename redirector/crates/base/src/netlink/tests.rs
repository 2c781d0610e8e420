//! Tests in network namespaces: a veth `near`, whose peer `far` belongs to another host.

use std::net::IpAddr;
use std::process::Command;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use super::*;
use crate::net::packet_socket::PacketSocket;

const FAR4: &str = "10.0.0.2";
const FAR6: &str = "fd00::2";
const TIMEOUT: Duration = Duration::from_secs(20);

/// Runs a test in its own namespace, and passes it the host at the other end of its veth.
fn with_veth<F: Future<Output = ()>>(test: impl FnOnce(Far) -> F + Send) {
    assert!(crate::process::is_root(), "needs root: run `cargo xtask test netlink`");
    let (stop, stopped) = mpsc::channel::<()>();
    let (number, far) = mpsc::channel();
    thread::scope(|scope| {
        scope.spawn(move || {
            enter_new_namespace();
            number.send(rustix::thread::gettid().as_raw_pid()).expect("the test waits for it");
            let _ = stopped.recv();
        });
        let near = scope.spawn(move || {
            let _stop = stop;
            enter_new_namespace();
            let far = Far(far.recv().expect("the other thread is alive"));
            ip(&format!("link add near type veth peer name far netns {}", far.0));
            for line in
                ["link set near up", "address add 10.0.0.1/24 dev near", "address add fd00::1/64 dev near nodad"]
            {
                ip(line);
            }
            for line in ["link set far up", "address add 10.0.0.2/24 dev far", "address add fd00::2/64 dev far nodad"] {
                far.ip(line);
            }
            crate::worker::runtime().expect("a runtime").block_on(test(far));
        });
        near.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
}

fn enter_new_namespace() {
    crate::namespace::create_network().expect("a new namespace");
}

fn run(command: &mut Command) {
    let output = command.output().expect("iproute2 and util-linux are installed");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

fn ip(line: &str) {
    run(Command::new("ip").args(line.split(' ')));
}

/// The host at the other end of the veth, by the id of a thread in its namespace.
struct Far(i32);

impl Far {
    fn ip(&self, line: &str) {
        let namespace = format!("--net=/proc/{}/task/{}/ns/net", std::process::id(), self.0);
        run(Command::new("nsenter").args([&namespace, "ip"]).args(line.split(' ')));
    }
}

fn address(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

/// Waits for a neighbour entry.
async fn wait_for(what: &str, wanted: impl Fn(&Neighbour) -> bool) -> Neighbour {
    let begin = Instant::now();
    loop {
        let all = neighbours().await.expect("neighbours");
        match all.iter().find(|neighbour| wanted(neighbour)) {
            Some(found) => return found.clone(),
            None if begin.elapsed() < TIMEOUT => tokio::time::sleep(Duration::from_millis(50)).await,
            None => panic!("no entry {what} in {TIMEOUT:?}: {all:?}"),
        }
    }
}

/// Skips events until the wanted one comes.
async fn wait_for_event(watch: &mut Watch, wanted: impl Fn(&Event) -> bool) -> Event {
    let search = async {
        loop {
            let event = watch.next().await.expect("the watch continues");
            if wanted(&event) {
                return event;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, search).await.expect("the event came")
}

#[test]
#[ignore = "needs root"]
fn interfaces_are_described() {
    with_veth(|_| async {
        let near = interface("near").await.expect("it was just made");
        assert_eq!(near.kind.as_deref(), Some("veth"));
        assert!(near.up && near.carrier && near.mtu == 1500 && near.mac != [0; 6] && near.xdp.is_empty(), "{near:?}");
        assert!(near.addresses.contains(&(address("10.0.0.1"), 24)), "{near:?}");
        assert!(near.addresses.contains(&(address("fd00::1"), 64)), "{near:?}");
        let names: Vec<_> = interfaces().await.expect("a list").into_iter().map(|interface| interface.name).collect();
        assert_eq!(names, ["lo", "near"]);
    });
}

#[test]
#[ignore = "needs root"]
fn unknown_interface_error_suggests_similar_names() {
    with_veth(|_| async {
        let says = |error: Error| error.to_string();
        let typing_error = interface("naer").await.map_err(says);
        assert_eq!(typing_error.unwrap_err(), "there is no interface `naer`; did you mean near?");
        let another = interface("ens1f0np0").await.map_err(says);
        assert_eq!(another.unwrap_err(), "there is no interface `ens1f0np0`; there are lo, near");
    });
}

#[test]
#[ignore = "needs root"]
fn managed_neighbours_are_refreshed_without_traffic() {
    with_veth(|far| async move {
        // Shorten the timers that take half a minute by default.
        for family in ["ipv4", "ipv6"] {
            let settings = [
                ("base_reachable_time_ms", "1000"),
                ("delay_first_probe_time", "1"),
                ("interval_probe_time_ms", "500"),
            ];
            for (key, value) in settings {
                let path = format!("/proc/sys/net/{family}/neigh/near/{key}");
                std::fs::write(&path, value).unwrap_or_else(|error| panic!("{path}: {error}"));
            }
        }
        let index = interface("near").await.expect("it was just made").index;
        for far in [address(FAR4), address(FAR6)] {
            assert_eq!(maintain_neighbour(index, far).await.expect("the request succeeds"), Kept::ByKernel);
            let entry = wait_for("resolved", |entry| entry.address == far && entry.mac.is_some()).await;
            assert!(entry.managed && entry.is_usable() && entry.index == index, "{entry:?}");
            assert_eq!(maintain_neighbour(index, far).await.expect("the request succeeds again"), Kept::ByKernel);
        }
        let moved = [2, 0, 0, 0, 0, 0x77];
        far.ip("link set far address 02:00:00:00:00:77");
        for far in [address(FAR4), address(FAR6)] {
            wait_for("with the new MAC address", |entry| entry.address == far && entry.mac == Some(moved)).await;
            delete_neighbour(index, far).await.expect("the entry is deleted");
            delete_neighbour(index, far).await.expect("a missing entry is no error");
            let left = neighbours().await.expect("neighbours");
            // The kernel keeps a deleted entry that is still referenced, in state failed.
            let left = left.iter().find(|entry| entry.address == far);
            assert!(left.is_none_or(|entry| entry.mac.is_none() && !entry.managed), "{left:?}");
        }
    });
}

#[test]
#[ignore = "needs root"]
fn permanent_entry_stays_also_if_it_is_set_during_a_request() {
    with_veth(|_| async {
        let index = interface("near").await.expect("it was just made").index;
        let maintain = async || maintain_neighbour(index, address(FAR4)).await.expect("the request succeeds");
        for _ in 0..10 {
            maintain().await;
            wait_for("resolved", |entry| entry.address == address(FAR4) && entry.mac.is_some()).await;
            let operator =
                thread::spawn(|| ip("neighbour replace 10.0.0.2 lladdr 02:00:00:00:00:09 dev near nud permanent"));
            while !operator.is_finished() {
                maintain().await;
            }
            assert_eq!(maintain().await, Kept::ByOperator);
            delete_neighbour(index, address(FAR4)).await.expect("the entry is deleted");
        }
    });
}

#[test]
#[ignore = "needs root"]
fn rejected_request_names_the_operation() {
    with_veth(|_| async {
        let error = maintain_neighbour(4_000_000, address(FAR4)).await.expect_err("there is no such interface");
        assert!(error.to_string().starts_with("the kernel cannot look up a neighbour"), "{error}");
    });
}

#[test]
#[ignore = "needs root"]
fn changes_are_reported() {
    with_veth(|far| async move {
        let mut watch = watch().expect("a watch");
        let index = interface("near").await.expect("it was just made").index;
        maintain_neighbour(index, address(FAR4)).await.expect("the request succeeds");
        wait_for_event(&mut watch, |event| {
            matches!(event, Event::Neighbour(Neighbour { address, mac: Some(_), .. }) if address.to_string() == FAR4)
        })
        .await;
        far.ip("link set far down");
        wait_for_event(
            &mut watch,
            |event| matches!(event, Event::Link { index: at, carrier: false, .. } if *at == index),
        )
        .await;
        ip("addr add 192.0.2.77/32 dev near");
        wait_for_event(&mut watch, |event| *event == Event::AddressesChanged).await;
        ip("link set near mtu 1400");
        wait_for_event(&mut watch, |event| matches!(event, Event::Link { mtu: 1400, .. })).await;
        ip("link del near");
        wait_for_event(&mut watch, |event| *event == Event::LinkGone { index }).await;
    });
}

#[test]
#[ignore = "needs root"]
fn watch_reports_overflow_and_continues() {
    with_veth(|_| async {
        let mut watch = watch().expect("a watch");
        let lines: String = (0..8000)
            .map(|n| {
                format!("neighbour add 10.1.{}.{} lladdr 02:00:00:00:00:01 dev near nud permanent\n", n / 250, n % 250)
            })
            .collect();
        let file = tempfile::NamedTempFile::new().expect("a file").into_temp_path();
        std::fs::write(&file, lines).expect("a file");
        run(Command::new("ip").arg("-batch").arg(&file));
        let mut events = 0;
        while watch.next().await != Some(Event::Missed) {
            events += 1;
            assert!(events < 8000, "none was missed");
        }
        let all = neighbours().await.expect("a list");
        assert_eq!(all.iter().filter(|entry| entry.state == NeighbourState::Permanent).count(), 8000);
        ip("link set near mtu 1400");
        wait_for_event(&mut watch, |event| matches!(event, Event::Link { mtu: 1400, .. })).await;
    });
}

#[test]
#[ignore = "needs root"]
fn routes_and_features_are_read() {
    with_veth(|_| async {
        ip("link set lo up");
        ip("address add 203.0.113.16/28 dev lo");
        ip("route add default via 10.0.0.2 advmss 1400");
        let index = interface("near").await.expect("it was just made").index;
        let routes = routes().await.expect("routes");
        assert!(routes.local.contains(&(address("203.0.113.16"), 28)), "{routes:?}");
        assert!(routes.local.contains(&(address("fd00::1"), 128)), "{routes:?}");
        assert_eq!(routes.default, [DefaultRoute { v6: false, interface: index, advmss: Some(1400) }]);
        // Kernels before 6.3 do not report features.
        if let Some(features) = xdp_features(index).await.expect("features") {
            assert!(features.native && features.redirect, "{features:?}");
        }
        let lo = interface("lo").await.expect("it is always there").index;
        assert!(xdp_features(lo).await.expect("features").is_none_or(|features| !features.native));
    });
}

#[test]
#[ignore = "needs root"]
fn only_own_routes_are_added_and_deleted() {
    with_veth(|_| async {
        let own = [(address("192.0.2.1"), 32), (address("2001:db8::1"), 128), (address("198.51.100.0"), 28)];
        assert_eq!(owned_routes(201, 201).await.expect("a missing table is empty"), []);
        ip("route add 192.0.2.9/32 dev near table 201");
        for _ in 0..2 {
            for prefix in own {
                add_blackhole(prefix, 201, 201).await.expect("the route is added");
            }
        }
        let mut found = owned_routes(201, 201).await.expect("a list");
        found.sort();
        let mut expected = own.to_vec();
        expected.sort();
        assert_eq!(found, expected);
        for prefix in own.into_iter().chain(own) {
            delete_blackhole(prefix, 201, 201).await.expect("a missing route is no error");
        }
        assert_eq!(owned_routes(201, 201).await.expect("a list"), []);
        let others =
            Command::new("ip").args(["route", "show", "table", "201"]).output().expect("iproute2 is installed");
        assert!(String::from_utf8_lossy(&others.stdout).contains("192.0.2.9"), "{others:?}");
    });
}

#[test]
#[ignore = "needs root"]
fn kernel_sends_only_the_routes_of_one_table() {
    with_veth(|_| async {
        ip("link set lo up");
        let count = |table| -> usize {
            let messages = |request| route::or_empty(connection::query_blocking(request, |_| Some(()))).unwrap().len();
            route::list_table(table).iter().map(messages).sum()
        };
        add_blackhole((address("192.0.2.1"), 32), 201, 201).await.expect("the route is added");
        for number in 1..=20 {
            ip(&format!("route add 198.51.100.{number}/32 dev near"));
            ip(&format!("route add 2001:db8::{number}/128 dev near"));
        }
        assert_eq!((count(201), count(202)), (1, 0));
        assert!((1..20).contains(&count(libc::RT_TABLE_LOCAL)) && count(libc::RT_TABLE_MAIN) > 40);
    });
}

#[test]
#[ignore = "needs root"]
fn received_and_dropped_packets_are_counted() {
    with_veth(|_| async {
        ip("link add here type veth peer name there");
        ip("link set here up");
        ip("link set there up");
        let here = interface("here").await.expect("it is there").index;
        let there = interface("there").await.expect("it is there").index;
        let before = received(&[there]).await.expect("counts");
        // An experimental EtherType (IEEE 802), which no kernel handles.
        let frame = [[0xff; 6], [2, 0, 0, 0, 0, 1], [0x88, 0xb5, 0, 0, 0, 0]].concat();
        assert_eq!(PacketSocket::open(here).expect("a socket").send(&mut vec![frame; 50]), 50);
        let begin = Instant::now();
        loop {
            // The second index does not exist, so it is left out.
            let after = received(&[there, 4_000_000]).await.expect("counts");
            let ([(_, before), ..], [(index, after)]) = (&before[..], &after[..]) else { panic!("{after:?}") };
            assert_eq!(*index, there);
            if after.dropped >= before.dropped + 50 && after.packets >= before.packets + 50 {
                assert_eq!((after.missed, after.overruns), (0, 0), "a veth has no ring");
                return;
            }
            assert!(begin.elapsed() < TIMEOUT, "{after:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
}

#[test]
#[ignore = "needs root"]
fn next_hop_without_reply_is_reported() {
    with_veth(|_| async {
        const UNREACHABLE: &str = "10.0.0.77";
        let index = interface("near").await.expect("it was just made").index;
        let mut watch = watch().expect("a watch");
        maintain_neighbour(index, address(UNREACHABLE)).await.expect("the request succeeds");
        // The kernel retries for three seconds before it reports a failure.
        let is_failure =
            |event: &Event| matches!(event, Event::Neighbour(entry) if entry.state == NeighbourState::Failed);
        let event = wait_for_event(&mut watch, is_failure).await;
        assert!(matches!(&event, Event::Neighbour(entry) if entry.address == address(UNREACHABLE)), "{event:?}");
    });
}

#[test]
#[ignore = "needs root"]
fn addresses_and_prefixes_on_loopback_keep_their_protocol() {
    with_veth(async |_| {
        ip("link set lo up");
        let ours = || {
            let all = [loopback::addresses().unwrap(), loopback::routes().unwrap()].concat();
            all.into_iter().filter(|prefix| prefix.protocol == 202).collect::<Vec<_>>()
        };
        for (text, length) in [("192.0.2.1", 32), ("192.0.2.0", 24), ("2001:db8::1", 128), ("2001:db8::", 64)] {
            let prefix = loopback::LocalPrefix {
                address: address(text),
                length,
                protocol: 202,
                is_route: ![32, 128].contains(&length),
            };
            prefix.add().unwrap();
            assert_eq!(ours(), [prefix]);
            prefix.remove().unwrap();
            assert_eq!(ours(), []);
        }
    });
}

#[test]
#[ignore = "needs root"]
fn shared_address_is_not_chosen_as_a_source() {
    with_veth(|_| async {
        for line in
            ["link add pod type veth peer name inside", "link set pod up", "link set inside up", "link set lo up"]
        {
            ip(line);
        }
        for (vip, length, pod, any, own) in
            [("192.0.2.1", 32, "192.0.2.2", "0.0.0.0:0", "10.0.0.1"), ("fd18::1", 128, "fd18::2", "[::]:0", "fd00::1")]
        {
            let vip = loopback::LocalPrefix { address: vip.parse().unwrap(), length, protocol: 99, is_route: false };
            vip.add_shared().unwrap();
            ip(&format!("route add {pod} dev pod"));

            let socket = std::net::UdpSocket::bind(any).unwrap();
            socket.connect((pod, 53)).unwrap();
            assert_eq!(socket.local_addr().unwrap().ip().to_string(), own);
        }
    });
}

#[test]
#[ignore = "needs root"]
fn address_that_the_first_release_has_marked_is_a_vip() {
    use netlink_packet_core::DefaultNla;
    use netlink_packet_route::RouteNetlinkMessage::NewAddress;
    use netlink_packet_route::address::AddressAttribute;

    with_veth(async |_| {
        let index = interface("near").await.unwrap().index;
        let vip = subnet::SubnetAddress { index, address: address("192.0.2.1"), length: 32 };
        let mut message = super::address::address_message(index, vip.address, vip.length);
        let mark = DefaultNla::new(super::address::IFA_PROTO, vec![super::address::SUBNET_PROTOCOL]);
        message.attributes.push(AddressAttribute::Other(mark));
        connection::execute_blocking(&wire::Request::put("add an address", NewAddress(message))).unwrap();
        assert_eq!(subnet::addresses().unwrap().vips, [vip]);
    });
}

#[test]
#[ignore = "needs root"]
fn own_addresses_are_known_without_a_mark_of_the_kernel() {
    with_veth(async |_| {
        let index = interface("near").await.unwrap().index;
        let vips = || subnet::addresses().unwrap().vips;
        for (address, length) in [(address("192.0.2.1"), 32), (address("2001:db8::1"), 128)] {
            let vip = subnet::SubnetAddress { index, address, length };
            vip.add().unwrap();
            assert_eq!(vips(), [vip]);
            assert!(!interface("near").await.unwrap().addresses.contains(&(address, length)));

            // After the VIP has gone in either way, the same address is the operator's.
            vip.remove().unwrap();
            ip(&format!("address add {address}/{length} dev near"));
            assert_eq!(vips(), []);
            vip.add().unwrap();
            ip(&format!("address del {address}/{length} dev near"));
            assert_eq!(vips(), []);
            ip(&format!("address add {address}/{length} dev near"));
            assert_eq!(vips(), []);

            let shared = loopback::LocalPrefix { address, length, protocol: 202, is_route: false };
            shared.add_shared().unwrap();
            assert!(loopback::addresses().unwrap().contains(&shared));
            shared.remove().unwrap();
        }
    });
}
