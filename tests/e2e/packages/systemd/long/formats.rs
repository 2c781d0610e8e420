//! The `.rpm` and the tarball each give a node that serves. Both run on Debian, so this says nothing about `dnf` or SELinux.

use anyhow::{Context as _, Result};
use lab::testbed::{Topology, binary};
use xtask::package;

use crate::packages::systemd::{SERVICES, Site, in_lab, prepare_backend, wait_until_well, with_journals};

const GUIDE: &str = include_str!("../../../../../redirector/docs/install.md");

/// Debian's `rpm` does not know the libraries that dpkg has installed.
const INSTALL_RPM: &str = "rpm --install --nodeps /mnt/redirector-*.rpm";

#[test]
fn rpm_and_tarball_form_a_cluster() -> Result<()> {
    let site = Site::up(&Topology { nodes: 2, backends: 2, ..Topology::for_test("formats") })?;
    package::rpm(&binary()?, site.shared.path())?;
    package::tarball(&binary()?, site.shared.path())?;
    site.share("services.toml", &in_lab(SERVICES))?;
    let mut blocks = GUIDE.split("```sh\n").filter_map(|rest| rest.split("```").next());
    let unpack = blocks.find(|block| block.starts_with("tar ")).context("the guide does not unpack the tarball")?;
    let unpack = format!("cd /mnt\n{unpack}");

    let from_rpm = site.boot("n1")?;
    let from_tarball = site.boot("n2")?;
    let backends = [site.boot("b1")?, site.boot("b2")?];
    let live = || {
        for (host, install) in
            [&from_rpm, &from_tarball].into_iter().chain(&backends).zip([INSTALL_RPM, &unpack].repeat(2))
        {
            host.run(install)?;
        }
        for backend in &backends {
            backend.run(&format!("{}; systemctl start redirector-backend", prepare_backend()))?;
        }
        from_rpm.run("redirector init; redirector apply /mnt/services.toml")?;
        site.wait_for_web_service()?;
        from_tarball.run(&from_rpm.run("redirector pki token")?)?;
        wait_until_well(&from_tarball, 2)?;

        from_tarball.run("redirector remove member n1")?;
        from_rpm.run("rpm --erase redirector; ! systemctl is-active redirector")?;
        from_rpm.run("test ! -e /usr/bin/redirector; ! ip link show eth0 | grep prog/xdp")?;
        site.wait_for_web_service()
    };
    with_journals(live(), &[&from_rpm, &from_tarball])
}
