//! The life of the package on one node and one backend, with files written by hand. All traffic needs that node.

use anyhow::{Result, ensure};
use lab::testbed::{Container, Role, Topology, vip4, vip6};

use super::{INSTALL, Site, prepare_backend, property, wait_for_success, with_journals};
use crate::harness::wait_until;

const UNIT: &str = "redirector.service";
const FILE: &str = "/etc/redirector/node.toml";
const HAS_XDP: &str = "ip link show eth0 | grep -q prog/xdp";

/// A probe and a hook. It records its user and its capabilities.
const IDENTIFY: &str = "#!/bin/sh\ngrep CapEff /proc/self/status > /tmp/ran-as-$(id -un)\n";

/// Returns a configuration that needs every capability of the unit.
fn node_file() -> String {
    let vip4 = vip4(1);
    let vip6 = vip6(1);
    let backend = Role::Backend(1).v4();
    format!(
        r#"[node]
check_commands = [["/usr/local/bin/identify"]]
[[interface]]
name = "eth0"
[[hook]]
name = "identify"
command = ["/usr/local/bin/identify"]
[[vip]]
address = "{vip4}"
advertise = "arp"
[[vip]]
address = "{vip6}"
[[service]]
name = "web"
vip = "{vip4}"
protocol = "tcp"
ports = 80
pool = "direct"
[[service]]
name = "web6"
vip = "{vip6}"
protocol = "tcp"
ports = 80
pool = "tunnelled"
[[pool]]
name = "tunnelled"
mode = "ipip"
probe = {{ kind = "command", command = ["/usr/local/bin/identify"] }}
[[pool.backend]]
name = "b1"
address = "{backend}"
[[pool]]
name = "direct"
probe = {{ kind = "http", target = "vip" }}
[[pool.backend]]
name = "b1"
address = "{backend}"
"#
    )
}

#[test]
fn package_serves_from_its_installation_to_its_removal() -> Result<()> {
    let site = Site::up(&Topology { nodes: 1, backends: 1, ..Topology::for_test("units") })?;
    let mut node = site.boot("n1")?;
    let mut backend = site.boot("b1")?;
    let mut live = || {
        install(&site, &node, &backend)?;
        programs_have_only_their_rights(&node)?;
        site.without_loss(|| {
            set_works_right_after_a_restart(&node)?;
            reload_fails_for_a_broken_file(&node)?;
            killed_agent_returns_after_many_failures(&node)?;
            reinstalling_restarts_nothing(&node, UNIT)?;
            reinstalling_restarts_nothing(&backend, "redirector-decap")?;
            watchdog_replaces_only_a_hanging_agent(&node)
        })?;
        template_runs_a_supervisor(&node)?;
        reboot(&site, &mut backend)?;
        reboot(&site, &mut node)?;
        removal_leaves_nothing(&node)?;
        removal_leaves_nothing(&backend)
    };
    with_journals(live(), &[&node, &backend])
}

fn install(site: &Site, node: &Container, backend: &Container) -> Result<()> {
    for host in [node, backend] {
        host.run(INSTALL)?;
        let running = host.run("systemctl list-units --no-legend --state=active,activating,failed 'redirector*'")?;
        ensure!(running.is_empty(), "installing has started {running}");
    }
    let mistakes = node.run("systemd-analyze verify --man=no /usr/lib/systemd/system/redirector* 2>&1")?;
    ensure!(mistakes.is_empty(), "{mistakes}");
    let source = Role::Node(1).v4();
    let vip = vip6(1);
    site.share("b1.toml", &format!("[decap]\ninterface = \"eth0\"\nsources = [\"{source}\"]\nvips = [\"{vip}\"]\n"))?;
    println!("{}", backend.run(&prepare_backend())?);
    backend.run(&format!("install -m 600 /mnt/b1.toml {FILE}; systemctl enable --now redirector-decap; {HAS_XDP}"))?;
    backend.run("systemctl reload redirector-decap")?;
    site.share("n1.toml", &node_file())?;
    site.share("identify", IDENTIFY)?;
    node.run("install /mnt/identify /usr/local/bin/")?;
    node.run(&format!("install -m 600 /mnt/n1.toml {FILE}; systemctl enable --now {UNIT}"))?;
    site.wait_until_it_serves()?;
    // It fails if a probe cannot run, or if the backend answers ARP for the VIP.
    wait_for_success(node, "redirector status")
}

fn programs_have_only_their_rights(node: &Container) -> Result<()> {
    let user = node.run(&format!("stat -c %U /proc/{}", property(node, UNIT, "MainPID")?))?;
    ensure!(user == "redirector", "the agent runs as {user}");
    wait_for_success(node, "grep -E ':\\s0+$' /tmp/ran-as-nobody")?;
    node.run("useradd --groups redirector alice; runuser -u alice -- redirector get backends")?;
    node.run("redirector set backend direct/b1 weight=2")?;
    wait_for_success(node, "test -e /tmp/ran-as-root")
}

fn set_works_right_after_a_restart(node: &Container) -> Result<()> {
    node.run(&format!("systemctl restart {UNIT}; redirector set backend direct/b1 weight=3"))?;
    node.run(&format!("cmp /mnt/n1.toml {FILE}"))?;
    node.run(&format!("systemctl stop {UNIT}; {HAS_XDP}; sleep 2; systemctl start {UNIT}")).map(drop)
}

fn reload_fails_for_a_broken_file(node: &Container) -> Result<()> {
    let pid = property(node, UNIT, "MainPID")?;
    // The file ends with `direct/b1`, and lacks the weight that `set` has changed.
    node.run(&format!("echo 'weight = 4' >> {FILE}"))?;
    ensure!(!node.try_run(&format!("systemctl reload {UNIT}"))?.status.success(), "the file has undone a change");
    wait_for_success(node, "journalctl | grep 'weight 3 -> 4'")?;
    node.run(&format!("sed -i 's/weight = 4/weight = 3/' {FILE}; systemctl reload {UNIT}"))?;
    node.run(&format!("sed -i 's/weight = 3/weight = 4/' {FILE}; systemctl reload {UNIT}"))?;
    // A busy agent responds with an older state.
    wait_for_success(node, "redirector get config | grep 'weight = 4'")?;
    node.run(&format!("sed -i 's/weight = 4/wieght = 4/' {FILE}"))?;
    ensure!(!node.try_run(&format!("systemctl reload {UNIT}"))?.status.success(), "a broken file was accepted");
    wait_for_success(node, "journalctl | grep wieght")?;
    ensure!(property(node, UNIT, "MainPID")? == pid, "the failed reload has ended the agent");
    Ok(())
}

/// The pool still has its typo, which stops no start. An unknown table does. By default, systemd gives up after five starts.
fn killed_agent_returns_after_many_failures(node: &Container) -> Result<()> {
    node.run(&format!("systemctl restart {UNIT}; redirector get config | grep 'weight = 4'"))?;
    node.run(&format!("echo '[nonsense]' >> {FILE}"))?;
    node.run(&format!("kill -KILL {}", property(node, UNIT, "MainPID")?))?;
    wait_until("systemd has tried often", || Ok(property(node, UNIT, "NRestarts")?.parse::<u32>()? > 6))?;
    node.run(&format!("sed -i 's/wieght/weight/; /nonsense/d' {FILE}"))?;
    wait_for_success(node, &format!("systemctl is-active {UNIT}"))
}

/// dpkg runs the same scripts as for an upgrade.
fn reinstalling_restarts_nothing(host: &Container, unit: &str) -> Result<()> {
    let pid = property(host, unit, "MainPID")?;
    host.run(&format!("dpkg --install /mnt/redirector.deb; systemctl is-enabled {unit}; {HAS_XDP}"))?;
    ensure!(property(host, unit, "MainPID")? == pid, "{unit} was restarted");
    Ok(())
}

fn watchdog_replaces_only_a_hanging_agent(node: &Container) -> Result<()> {
    const TIMEOUT_S: u64 = 8;
    let folder = format!("/run/systemd/system/{UNIT}.d");
    node.run(&format!("mkdir {folder}; printf '[Service]\\nWatchdogSec={TIMEOUT_S}\\n' > {folder}/short.conf"))?;
    node.run(&format!("systemctl daemon-reload; systemctl restart {UNIT}"))?;
    let fed_at_s = || anyhow::Ok(property(node, UNIT, "WatchdogTimestampMonotonic")?.parse::<u64>()? / 1_000_000);
    let pid = property(node, UNIT, "MainPID")?;
    let first = fed_at_s()?;
    wait_until("the agent has outlived the timeout", || Ok(fed_at_s()? > first + TIMEOUT_S))?;
    ensure!(property(node, UNIT, "MainPID")? == pid, "the watchdog has ended a healthy agent");
    node.run(&format!("kill -STOP {pid}"))?;
    wait_for_success(node, &format!("test ! -e /proc/{pid}; systemctl is-active {UNIT}"))?;
    wait_for_success(node, "journalctl | grep 'Watchdog timeout'")
}

/// The instance stays enabled, so the removal of the package must end it.
fn template_runs_a_supervisor(node: &Container) -> Result<()> {
    let file = r#"OPTIONS=--name demo --user nobody\nCOMMAND=sh -c "id -un >/tmp/supervised; exec sleep 1000"\n"#;
    node.run(&format!("mkdir /etc/redirector/supervise; printf '{file}' >/etc/redirector/supervise/demo.env"))?;
    node.run("systemctl enable --now redirector-supervise@demo")?;
    wait_for_success(node, "grep nobody /tmp/supervised")
}

fn reboot(site: &Site, host: &mut Container) -> Result<()> {
    host.power_off()?;
    site.reset_network(host.name())?;
    let mut link = site.lab.host(host.name())?.command("sh");
    link.args(["-c", HAS_XDP]);
    wait_until("the program is gone with its pins", || Ok(!link.status()?.success()))?;
    host.power_on(&site.lab)?;
    site.wait_until_it_serves()?;
    if host.name() == "b1" {
        ensure!(arp_settings(host)? == "3\n2", "the ARP settings have not lasted");
    }
    Ok(())
}

fn arp_settings(host: &Container) -> Result<String> {
    host.run("cd /proc/sys/net/ipv4/conf/all; cat arp_ignore arp_announce")
}

fn removal_leaves_nothing(host: &Container) -> Result<()> {
    host.run(&format!("{HAS_XDP}; apt-get remove -y redirector; test -e {FILE}"))?;
    ensure!(!host.try_run(HAS_XDP)?.status.success(), "a program is still attached on {}", host.name());
    let left = host.run(
        "find /sys/fs/bpf /etc/systemd -name 'redirector*'; ip address show dev lo scope global; ip address show dev lo to 10.0.0.0/8; \
         systemctl list-units --no-legend --state=active 'redirector*'",
    )?;
    ensure!(left.is_empty(), "{} still has {left}", host.name());
    ensure!(host.name() != "b1" || arp_settings(host)? == "0\n0", "the ARP settings were not restored");
    host.run("dpkg --purge redirector; test ! -e /etc/redirector; test ! -e /var/lib/redirector").map(drop)
}
