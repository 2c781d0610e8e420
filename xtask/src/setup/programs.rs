//! The programs that commands need, and where they come from.

use clap::ValueEnum;

const KUBERNETES_SERVER: &str = "kubernetes-server=1.34";

/// What to prepare the machine for. Each includes the build.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Purpose {
    /// Build everything. That needs no tool until the sources of the BPF objects change.
    Build,
    /// Compile the BPF objects.
    Ebpf,
    /// Run the demo and the lab.
    Demo,
    /// Run chaos, and the lab with disks.
    Chaos,
    /// Run the demo of hot standby.
    StandbyDemo,
    /// Run the demo and the tests of Kubernetes.
    KubernetesDemo,
    /// Run chaos with a standby group.
    StandbyChaos,
    /// Build the packages.
    Package,
    /// Build for arm64 on an amd64 machine.
    Arm64,
    /// Run the default tier of tests.
    Test,
    /// Run the tests of CI.
    Ci,
    /// Run all tests, and check the dependencies.
    Full,
    /// Run the benchmarks that compare with other balancers.
    Bench,
}

impl Purpose {
    /// Returns whether this purpose needs all programs of the other.
    pub(super) fn includes(self, other: Self) -> bool {
        let smaller: &[Self] = match self {
            Self::Build | Self::Ebpf | Self::Demo | Self::Package => &[],
            // A cross build compiles the standard library with the BPF toolchain.
            Self::Arm64 => &[Self::Ebpf],
            Self::Chaos | Self::StandbyDemo | Self::KubernetesDemo | Self::Bench => &[Self::Demo],
            Self::StandbyChaos | Self::Test => &[Self::Chaos],
            Self::Ci => {
                &[Self::Test, Self::StandbyDemo, Self::StandbyChaos, Self::KubernetesDemo, Self::Package, Self::Ebpf]
            }
            Self::Full => &[Self::Ci, Self::Arm64],
        };
        self == other || smaller.iter().any(|purpose| purpose.includes(other))
    }
}

/// A program that a command runs.
pub(super) struct Program {
    pub(super) name: &'static str,
    pub(super) source: Source,
    pub(super) purpose: Purpose,
    pub(super) why: &'static str,
}

impl Program {
    /// Returns the name of the service that its package may start.
    pub(super) fn service(&self) -> &'static str {
        if self.name == "initdb" { "postgresql" } else { self.name }
    }
}

pub(super) enum Source {
    Debian { package: &'static str },
    Cargo { version: &'static str },
    Python { version: &'static str },
    CondaForge { package: &'static str },
}

const fn debian(name: &'static str, package: &'static str, purpose: Purpose, why: &'static str) -> Program {
    Program { name, source: Source::Debian { package }, purpose, why }
}

const fn cargo(name: &'static str, version: &'static str, purpose: Purpose, why: &'static str) -> Program {
    Program { name, source: Source::Cargo { version }, purpose, why }
}

const fn python(name: &'static str, version: &'static str, purpose: Purpose, why: &'static str) -> Program {
    Program { name, source: Source::Python { version }, purpose, why }
}

const fn kubernetes(name: &'static str, package: &'static str, why: &'static str) -> Program {
    Program { name, source: Source::CondaForge { package }, purpose: Purpose::KubernetesDemo, why }
}

pub(super) const PROGRAMS: &[Program] = &[
    debian("ip", "iproute2", Purpose::Demo, "creates the lab's network namespaces"),
    debian("ethtool", "ethtool", Purpose::Demo, "disables offloads that change packets before XDP sees them"),
    debian("nft", "nftables", Purpose::Demo, "partitions the lab's hosts"),
    debian("dnsmasq", "dnsmasq-base", Purpose::Ci, "listens at the addresses of one interface"),
    debian("mkfs.ext4", "e2fsprogs", Purpose::Chaos, "formats the disks of the lab's hosts"),
    debian("sipp", "sip-tester", Purpose::StandbyDemo, "makes the calls in the demo of hot standby"),
    debian("initdb", "postgresql", Purpose::StandbyChaos, "creates the databases of chaos and of an example"),
    debian("strip", "binutils", Purpose::Package, "removes the symbols from the packaged binary"),
    debian("dpkg-deb", "dpkg", Purpose::Package, "builds the .deb"),
    debian("rpmbuild", "rpm", Purpose::Package, "builds the .rpm"),
    debian("aarch64-linux-gnu-gcc", "gcc-aarch64-linux-gnu", Purpose::Arm64, "links programs for arm64"),
    debian("/usr/aarch64-linux-gnu/lib/libc.so", "libc6-dev-arm64-cross", Purpose::Arm64, "is their C library"),
    debian("qemu-aarch64", "qemu-user", Purpose::Arm64, "runs them, to generate the man pages"),
    debian("qemu-system-aarch64", "qemu-system-arm", Purpose::Full, "boots a kernel for arm64"),
    debian("debootstrap", "debootstrap", Purpose::Ci, "installs a clean Debian for the test of the package"),
    debian("systemd-nspawn", "systemd-container", Purpose::Ci, "boots it"),
    debian("ansible-playbook", "ansible-core", Purpose::Ci, "runs the playbook"),
    debian("ssh", "openssh-client", Purpose::Ci, "connects Ansible to its hosts"),
    debian("keepalived", "keepalived", Purpose::Bench, "is the reference in failover measurements"),
    debian("keepalived", "keepalived", Purpose::Test, "is the reference in the test of `convert`"),
    debian("haproxy", "haproxy", Purpose::Bench, "is a balancer to compare with"),
    debian("haproxy", "haproxy", Purpose::Ci, "is the reference for what clients see when a server fails"),
    debian("ipvsadm", "ipvsadm", Purpose::Bench, "configures IPVS, a balancer to compare with"),
    debian("nginx", "nginx", Purpose::Bench, "is the web server in the comparison"),
    debian("nginx", "nginx", Purpose::Test, "is the application in the tests of the examples"),
    debian("wrk", "wrk", Purpose::Bench, "sends HTTP requests"),
    debian("iperf3", "iperf3", Purpose::Bench, "measures throughput"),
    debian("qemu-system-x86_64", "qemu-system-x86", Purpose::Full, "boots other kernels"),
    debian("busybox", "busybox-static", Purpose::Ci, "is the userspace of those kernels, and of the lab's pods"),
    debian("bird", "bird2", Purpose::Test, "announces the routes to VIPs by BGP"),
    debian("script", "bsdutils", Purpose::Ci, "gives a command a terminal"),
    debian("sysctl", "procps", Purpose::Test, "is a fix that `status` proposes"),
    debian("curl", "curl", Purpose::Test, "is the client in the tests of the API"),
    debian("prometheus", "prometheus", Purpose::Test, "scrapes the metrics, and evaluates the alerts"),
    debian("promtool", "prometheus", Purpose::Test, "checks the names of the metrics, and the alerts"),
    debian("chromium", "chromium", Purpose::Ci, "opens the console"),
    debian("mariadbd", "mariadb-server-core", Purpose::Ci, "counts connections of probes that it takes for errors"),
    debian("slapd", "slapd", Purpose::Ci, "is the LDAP server in the test of probes"),
    debian("knotd", "knot", Purpose::Ci, "is the DNS server in tests"),
    debian("redis-server", "redis-server", Purpose::Test, "is the database in the test of one active backend"),
    debian("nsupdate", "bind9-dnsutils", Purpose::Ci, "changes its records; `dig` reads them"),
    debian("openssl", "openssl", Purpose::Test, "makes and serves old certificates"),
    debian("sqlite3", "sqlite3", Purpose::Ci, "is a database in the replicated directory"),
    debian("cpio", "cpio", Purpose::Full, "packs the initramfs for other kernels"),
    debian("xz", "xz-utils", Purpose::Ci, "decompresses their modules"),
    debian("openssl", "openssl", Purpose::KubernetesDemo, "makes the key of the service accounts"),
    debian("containerd", "containerd", Purpose::KubernetesDemo, "manages the containers of the lab's pods"),
    debian("crun", "crun", Purpose::KubernetesDemo, "starts them"),
    debian("cni/bridge", "containernetworking-plugins", Purpose::KubernetesDemo, "connects them to the network"),
    debian("iptables", "iptables", Purpose::KubernetesDemo, "installs the rules of kube-proxy"),
    kubernetes("etcd", "etcd", "stores the resources of Kubernetes"),
    kubernetes("kube-apiserver", KUBERNETES_SERVER, "serves them"),
    kubernetes("kube-controller-manager", KUBERNETES_SERVER, "finds the endpoints of Services"),
    kubernetes("kube-scheduler", KUBERNETES_SERVER, "places pods"),
    kubernetes("kubelet", KUBERNETES_SERVER, "runs them"),
    kubernetes("kube-proxy", KUBERNETES_SERVER, "passes packets from a worker to its pods"),
    kubernetes("kubectl", "kubernetes-client=1.34", "creates Services and pods"),
    kubernetes("helm", "kubernetes-helm", "installs the chart"),
    python("schemathesis", "4.32.5", Purpose::Ci, "tests the API against its description"),
    cargo("cargo-nextest", "0.9.143", Purpose::Test, "runs the tests"),
    cargo("fsx", "0.3.2", Purpose::Ci, "exercises the replicated directory"),
    debian("/usr/include/sys/acl.h", "libacl1-dev", Purpose::Ci, "is a library of pjdfstest"),
    cargo("pjdfstest", "0.2.2", Purpose::Ci, "checks the replicated directory against POSIX"),
    cargo("cargo-deny", "0.22.3", Purpose::Full, "checks the licences of dependencies"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn demo_needs_three_programs_and_no_bpf_toolchain() {
        let needed = PROGRAMS.iter().filter(|program| Purpose::Demo.includes(program.purpose));
        assert_eq!(needed.map(|program| program.name).collect::<Vec<_>>(), ["ip", "ethtool", "nft"]);
        for purpose in [Purpose::Build, Purpose::Demo, Purpose::Package, Purpose::Test, Purpose::Bench] {
            assert!(!purpose.includes(Purpose::Ebpf), "{purpose:?}");
        }
    }
}
