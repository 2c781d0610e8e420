//! `check` accepts what a host can run, and refuses the rest as the other commands do.

use std::fs;
use std::io::Read as _;

use anyhow::{Result, ensure};
use lab::testbed::{Config, Role, Topology, vip4, vip6};
use redirector::api::view::ProblemKind;
use redirector_config::text;

use super::next_file;
use crate::harness::views::{problems, wait_for_problem};
use crate::harness::{Cluster, wait_until};

fn site(vip: impl std::fmt::Display) -> String {
    format!(
        "[[vip]]\naddress = '{vip}'\n\
         [[service]]\nname = 'web'\nvip = '{vip}'\nprotocol = 'tcp'\nports = 80\npool = 'web'\n\
         [[pool]]\nname = 'web'\n[[pool.backend]]\nname = 'b1'\naddress = '{}'\n",
        Role::Backend(1).v4()
    )
}

/// Starts a single node without agent. Its file has these shared tables.
fn node_with(name: &str, shared: &str) -> Result<(Cluster, String)> {
    let topology = Topology { nodes: 1, backends: 1, ..Topology::for_test(name) };
    let cluster = Cluster::without_agents(&topology, Config::standard(&topology))?;
    let file = cluster.lab.config_file("n1");
    fs::write(&file, text::with_shared(&fs::read_to_string(&file)?, shared)?)?;
    Ok((cluster, file.display().to_string()))
}

#[test]
fn own_address_is_refused_as_a_vip() -> Result<()> {
    let own = Role::Node(1).v4();
    let refusal = format!("own address {own} on eth0: choose an unused address");
    let (cluster, file) = node_with("own", &site(own))?;
    for command in [&["check", &file][..], &["load"], &["run"]] {
        cluster.ensure_fails("n1", command, &refusal)?;
    }

    fs::write(&file, fs::read_to_string(&file)?.replace(&own.to_string(), &vip4(1).to_string()))?;
    cluster.run_ok("n1", &["check", &file])?;
    cluster.lab.start_agents()?;
    let next = next_file(&cluster, &site(own))?;
    for command in [&["check", &next][..], &["apply", &next, "--force"]] {
        cluster.ensure_fails("n1", command, &refusal)?;
    }

    for (probe, refusal) in [
        ("kind = 'redis'", "has the default port 6379"),
        ("kind = 'https', port = 80, password_file = '/etc/redirector/passwords/web'", "or ca = \"none\""),
    ] {
        let next = next_file(&cluster, &format!("{}probe = {{ {probe} }}\n", site(vip4(1))))?;
        for command in ["check", "apply"] {
            cluster.ensure_fails("n1", &[command, &next], refusal)?;
        }
    }

    // Random text does not compress.
    let mut random = vec![0; 6 << 20];
    fs::File::open("/dev/urandom")?.read_exact(&mut random)?;
    let comment: String =
        random.iter().flat_map(|byte| [byte >> 4, byte & 15]).map(|half| char::from(b'a' + half)).collect();
    let next = next_file(&cluster, &format!("{}weight = 2\n# {comment}\n", site(vip4(1))))?;
    for command in ["check", "apply"] {
        cluster.ensure_fails("n1", &[command, &next], "more than 8 MiB after compression")?;
    }

    // The address may also come after the VIP.
    cluster.lab.host("n1")?.ip(&[format!("address add {}/32 dev eth0", vip4(1))])?;
    wait_until("status names the VIP", || Ok(!problems(&cluster, "n1", ProblemKind::VipConflict)?.is_empty()))
}

#[test]
fn vip_that_the_node_cannot_check_is_named() -> Result<()> {
    let (cluster, _) = node_with("nosource", &site(vip6(1)).replace("[[service]]", "advertise = 'none'\n[[service]]"))?;
    let node = cluster.lab.host("n1")?;
    node.ip(&["address flush dev eth0 scope global to ::/0"])?;
    cluster.lab.start_agents()?;
    wait_for_problem(&cluster, "n1", ProblemKind::HostPolicy, "eth0 has no global IPv6 address")?;
    node.ip(&[format!("address add {}/64 dev eth0 nodad", Role::Node(1).v6())])?;
    wait_until("the address counts", || Ok(problems(&cluster, "n1", ProblemKind::HostPolicy)?.is_empty()))
}

mod long {
    use std::ops::Range;
    use std::thread;
    use std::time::Duration;

    use super::*;
    use crate::harness::views::blamed;

    /// L4 checks have 16 source ports, so some of these backends share one at the same VIP.
    #[test]
    fn aliases_of_one_host_stay_healthy_while_their_pool_changes() -> Result<()> {
        let alias = |n: u8| format!("10.77.200.{n}");
        let backend = |n| format!("[[pool.backend]]\nname = 'x{n}'\naddress = '{}'\n", alias(n));
        let with = |aliases: Range<u8>| site(vip4(1)) + &aliases.map(backend).collect::<String>();
        let (cluster, _) = node_with("aliases", &site(vip4(1)))?;
        let additions: Vec<_> = (1..41).map(|n| format!("address add {}/16 dev eth0", alias(n))).collect();
        cluster.lab.host("b1")?.ip(&additions)?;
        cluster.lab.start_agents()?;

        for aliases in std::iter::repeat_n([1..41, 1..17], 5).flatten() {
            cluster.run_ok("n1", &["apply", &next_file(&cluster, &with(aliases.clone()))?, "--force"])?;
            for _ in 0..4 {
                thread::sleep(Duration::from_millis(500));
                let blamed = blamed(&cluster, "n1")?;
                ensure!(blamed.is_empty(), "with the aliases {aliases:?}: {blamed:?}");
            }
        }
        Ok(())
    }

    #[test]
    fn large_site_that_passes_the_check_loads() -> Result<()> {
        let backend =
            |n| format!("[[pool.backend]]\nname = 'x{n}'\naddress = '10.77.{}.{}'\n", 200 + n / 250, 1 + n % 250);
        let prefix = |n| format!("[[vip]]\naddress = '198.18.{}.{}/30'\nadvertise = 'none'\n", n / 64, n % 64 * 4);
        let tables: String = (0..5000).map(backend).chain((0..1100).map(prefix)).collect();
        let (cluster, file) = node_with("large", &(site(vip4(1)) + &tables))?;
        cluster.run_ok("n1", &["check", &file])?;
        let loaded = cluster.run_ok("n1", &["load"])?;
        ensure!(loaded.contains("5001 backends") || loaded.contains("5,001 backends"), "{loaded}");
        Ok(())
    }
}
