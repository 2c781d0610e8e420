//! Starts etcd, the API server, the controller manager and the scheduler.

use std::net::Ipv4Addr;

use anyhow::Result;
use serde_json::json;
use xtask::step;

use super::Kubernetes;
use crate::testbed::{Process, Role};

/// The host of the control plane.
pub const CONTROL_PLANE: &str = "b1";
pub const API_PORT: u16 = 6443;
const ETCD_PORT: u16 = 2379;

/// Only the hosts of the lab can reach its API server.
const ADMIN_TOKEN: &str = "lab";

/// The controllers that the tests need. All of them would take much CPU time to start.
const CONTROLLERS: &str = "--controllers=endpointslice,serviceaccount,root-ca-cert-publisher,namespace,daemonset,\
                           deployment,replicaset,job,nodelifecycle,podgc,garbagecollector,taint-eviction-controller";

fn etcd_url() -> String {
    format!("http://{}:{ETCD_PORT}", Role::Backend(1).v4())
}

impl Kubernetes {
    pub(super) fn start_control_plane(&self) -> Result<()> {
        step::read(self.command(CONTROL_PLANE, "openssl")?.args(["genrsa", "-out", "accounts.key", "2048"]))?;
        self.lab.write_file("tokens.csv", &format!("{ADMIN_TOKEN},admin,admin,system:masters\n"))?;
        self.write_kubeconfig()?;

        let mut etcd = self.command(CONTROL_PLANE, "etcd")?;
        etcd.args(["--data-dir=etcd", "--listen-client-urls", &etcd_url(), "--advertise-client-urls", &etcd_url()]);
        self.lab.start_server(CONTROL_PLANE, "etcd", etcd, ETCD_PORT)?;
        self.start_api_server(CONTROL_PLANE)?;

        let common = ["--kubeconfig=admin.kubeconfig", "--leader-elect=false", "--secure-port=0"];
        let mut manager = self.command(CONTROL_PLANE, "kube-controller-manager")?;
        manager.args(common).args([CONTROLLERS, "--root-ca-file=certificates/apiserver.crt"]);
        // At the default rate, it would take 25 s to write the EndpointSlices of 500 Services.
        manager.arg("--kube-api-qps=500");
        self.lab.spawn(CONTROL_PLANE, "controller-manager", manager)?;

        let mut scheduler = self.command(CONTROL_PLANE, "kube-scheduler")?;
        scheduler.args(common);
        self.lab.spawn(CONTROL_PLANE, "scheduler", scheduler).map(drop)
    }

    /// Starts an API server with the label `HOST-apiserver`, and waits until it is ready.
    pub fn start_api_server(&self, host: &str) -> Result<Process> {
        let address = self.lab.member(host)?.v4();
        let mut server = self.command(host, "kube-apiserver")?;
        server.args(["--etcd-servers", &etcd_url(), "--advertise-address", &address.to_string()]).args([
            "--cert-dir=certificates",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=RBAC",
            "--allow-privileged",
            "--kubelet-preferred-address-types=InternalIP",
            "--service-cluster-ip-range=198.19.0.0/16,fd19::/112",
            "--service-account-issuer=https://lab",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
        ]);
        let server = self.lab.spawn(host, "apiserver", server)?;
        server.wait_until("it is ready", || Ok(self.check_api_server(address).is_ok()))?;
        Ok(server)
    }

    /// Checks that a ready API server responds at an address.
    pub fn check_api_server(&self, address: Ipv4Addr) -> Result<()> {
        let server = format!("--server=https://{address}:{API_PORT} --tls-server-name=kubernetes");
        self.kubectl(&format!("get --raw /readyz --request-timeout=5s {server}")).map(drop)
    }

    fn write_kubeconfig(&self) -> Result<()> {
        let cluster = json!({
            "server": format!("https://{}:{API_PORT}", Role::Backend(1).v4()),
            "certificate-authority": self.lab.directory().join("certificates/apiserver.crt"),
        });
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{ "name": "lab", "cluster": cluster }],
            "users": [{ "name": "lab", "user": { "token": ADMIN_TOKEN } }],
            "contexts": [{ "name": "lab", "context": { "cluster": "lab", "user": "lab" } }],
            "current-context": "lab",
        });
        self.lab.write_file("admin.kubeconfig", &config.to_string()).map(drop)
    }
}
