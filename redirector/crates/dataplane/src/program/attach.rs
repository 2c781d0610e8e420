//! Attaches programs to interfaces by pinned BPF links, and detaches them.
//!
//! A node redirects packets between all its interfaces. A native program cannot redirect to an interface whose program
//! is generic, so all interfaces use the same mode. Programs are attached to all interfaces or to none:
//!
//! ```text
//! claim: attach a program that passes everything ─► fill the maps ─► hand over: replace it by the data plane's
//! ```
//!
//! An interface that already runs the data plane keeps its program until the hand-over, which loses no packet.

use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::{fs, io};

use aya::programs::{ProgramFd, ProgramInfo, Xdp, loaded_programs};
use aya_obj::programs::XdpAttachType;
use redirector_base::bpf::link::{Link, Mode, passing_program};
use redirector_base::error::with_causes;
use redirector_config::XdpMode;
use redirector_types::net::interface::{AttachedMode, Interface};

use super::drivers::{Hardware, Hazard};
use super::load::LoadError;
use super::offloads::{self, Provisional, Restored};
use super::{host_setup, local_clients, other_program};

/// Interfaces to which a program could be attached. Dropping this detaches the program from interfaces that were new.
#[must_use]
#[derive(Debug)]
pub struct Claim {
    mode: Mode,
    interfaces: Vec<Claimed>,
}

#[derive(Debug)]
struct Claimed {
    name: String,
    pin: PathBuf,
    link: Link,
    /// Offloads that were switched off for the program. They come on again after it is detached.
    offloads: Provisional,
    /// Whether dropping this detaches the program.
    is_provisional: bool,
}

impl Drop for Claimed {
    fn drop(&mut self) {
        if self.is_provisional {
            // If this fails, closing the file descriptor removes the link.
            let _ = self.link.detach();
            let _ = fs::remove_file(&self.pin);
        }
    }
}

/// Returns the pin of an interface's link. bpffs allows no dots in names, and interface names have no colons.
fn link_pin(directory: &Path, interface: &str) -> PathBuf {
    directory.join(format!("link-{}", interface.replace('.', ":")))
}

fn is_link(pin: &Path) -> bool {
    pin.file_name().is_some_and(|name| name.to_string_lossy().starts_with("link-"))
}

/// Claims all interfaces, or none.
///
/// # Errors
/// Fails if the interfaces would have different XDP modes, a pinned BPF link cannot be opened, or a program cannot be
/// loaded or attached, for example because another one is attached. Attached programs are unchanged then.
pub fn claim(directory: &Path, wanted: &[(&Interface, XdpMode)]) -> Result<Claim, LoadError> {
    let mut interfaces = Vec::new();
    let mut running = Vec::new();
    let mut missing = Vec::new();
    for (interface, _) in wanted {
        let pin = link_pin(directory, &interface.name);
        match attached_link(&pin)? {
            Some(link) => {
                running.extend(mode_of(interface).map(|mode| (interface.name.as_str(), mode)));
                interfaces.push(Claimed::existing(interface, pin, link));
            }
            None => missing.push((*interface, pin)),
        }
    }
    let configured: Vec<_> = wanted.iter().map(|(interface, mode)| (interface.name.as_str(), *mode)).collect();
    let hardware = Hardware::read(wanted.iter().map(|(interface, _)| (interface.name.as_str(), interface.mtu)));
    let (first, fallback) = modes(&configured, &running, hardware.hazards().next())?;
    if missing.is_empty() {
        return Ok(Claim { mode: first, interfaces });
    }
    let program = passing_program().map_err(LoadError::Passing)?;
    let claim_all =
        |mode| missing.iter().map(|(interface, pin)| Claimed::new(interface, pin, &program, mode)).collect();
    let claimed: Result<Vec<Claimed>, AttachFailure<'_>> = claim_all(first);
    let (mode, claimed) = match (claimed, fallback) {
        (Err(failure), Some(fallback)) if !failure.is_occupied() => {
            tracing::warn!(
                interface = failure.interface.name,
                reason = %failure.reason,
                "no native XDP: all interfaces use generic XDP, which is slower"
            );
            (fallback, claim_all(fallback))
        }
        (claimed, _) => (first, claimed),
    };
    interfaces.extend(claimed.map_err(|failure| failure.explain(mode, running.first().map(|(name, _)| *name)))?);
    Ok(Claim { mode, interfaces })
}

/// Returns the mode for all interfaces, and the mode to try if that one fails.
fn modes(
    configured: &[(&str, XdpMode)],
    running: &[(&str, Mode)],
    hazard: Option<Hazard>,
) -> Result<(Mode, Option<Mode>), LoadError> {
    let configured = |wanted| configured.iter().find(|(_, mode)| *mode == wanted).map(|(name, _)| *name);
    let running = |wanted| running.iter().find(|(_, mode)| *mode == wanted).map(|(name, _)| *name);
    let fix = "give all [[interface]] the same `mode`, or \"auto\"";
    let configured = common_mode(configured(XdpMode::Native), configured(XdpMode::Generic), fix)?;
    let fix = "`redirector unload` detaches them; then start again";
    let running = common_mode(running(Mode::Native), running(Mode::Generic), fix)?;
    if let (Some(running), Some(configured)) = (running, configured)
        && running != configured
    {
        tracing::warn!(
            "XDP stays {running}, the mode it is attached in; run `redirector unload` first to change it to \
             {configured}"
        );
    }
    // Changing the mode would interrupt a running data plane.
    Ok(match (running.or(configured), hazard) {
        (Some(Mode::Native), Some(hazard)) => {
            tracing::warn!("native XDP may lose packets: {hazard}; run `{}`", hazard.fix());
            (Mode::Native, None)
        }
        (Some(mode), _) => (mode, None),
        (None, Some(hazard)) => {
            tracing::warn!("all interfaces use generic XDP, which is slower: {hazard}; see `redirector doctor`");
            (Mode::Generic, None)
        }
        (None, None) => (Mode::Native, Some(Mode::Generic)),
    })
}

/// Returns the one mode in use. `native` and `generic` each name an interface in that mode, if there is one.
fn common_mode(native: Option<&str>, generic: Option<&str>, fix: &'static str) -> Result<Option<Mode>, LoadError> {
    match (native, generic) {
        (Some(native), Some(generic)) => {
            Err(LoadError::MixedModes { native: native.to_owned(), generic: generic.to_owned(), fix })
        }
        (Some(_), None) => Ok(Some(Mode::Native)),
        (None, Some(_)) => Ok(Some(Mode::Generic)),
        (None, None) => Ok(None),
    }
}

/// Opens a pinned link. If its interface no longer exists, removes the pin.
fn attached_link(pin: &Path) -> Result<Option<Link>, LoadError> {
    let error = |reason| LoadError::Link { path: pin.to_owned(), reason };
    if !pin.exists() {
        return Ok(None);
    }
    let link = Link::open(pin).map_err(error)?;
    if link.interface().map_err(error)?.is_some() {
        return Ok(Some(link));
    }
    fs::remove_file(pin).map_err(error)?;
    Ok(None)
}

fn mode_of(interface: &Interface) -> Option<Mode> {
    interface.xdp.first().map(|attached| match attached.mode {
        AttachedMode::Generic => Mode::Generic,
        AttachedMode::Native | AttachedMode::Hardware => Mode::Native,
    })
}

/// A program could not be attached to this interface.
struct AttachFailure<'a> {
    interface: &'a Interface,
    reason: io::Error,
}

impl AttachFailure<'_> {
    /// Returns whether another program is attached.
    fn is_occupied(&self) -> bool {
        matches!(self.reason.raw_os_error(), Some(libc::EBUSY | libc::EEXIST))
    }

    fn describe_occupant(&self) -> String {
        let Some(id) = self.interface.xdp.first().map(|attached| attached.program) else {
            return "another XDP program is attached to a member of it, or to its bond; see `redirector doctor`".into();
        };
        let name = other_program::name(id);
        let fix = other_program::fix(&self.interface.name, name.as_deref(), &other_program::holders(id));
        format!("another XDP program is attached, `{}` with the id {id}; {fix}", name.as_deref().unwrap_or("?"))
    }

    fn explain(self, mode: Mode, running: Option<&str>) -> LoadError {
        let fix = match (self.reason.raw_os_error(), mode, running) {
            _ if self.is_occupied() => self.describe_occupant(),
            (Some(libc::EPERM), _, _) => "run as root, or with CAP_NET_ADMIN".to_owned(),
            (_, Mode::Native, Some(running)) => format!(
                "{running} uses native mode, and all interfaces need the same: run `redirector unload`, then start \
                 with mode = \"generic\""
            ),
            (_, Mode::Native, None) => {
                "if the driver has no native XDP, use mode = \"generic\" for all interfaces; see `redirector doctor \
                 IFACE`"
                    .to_owned()
            }
            (_, Mode::Generic, _) => "see `redirector doctor IFACE`".to_owned(),
        };
        LoadError::Attach { interface: self.interface.name.clone(), mode, reason: self.reason, fix }
    }
}

impl Claimed {
    /// An interface that already runs the data plane.
    fn existing(interface: &Interface, pin: PathBuf, link: Link) -> Self {
        Self { name: interface.name.clone(), pin, link, offloads: Provisional::default(), is_provisional: false }
    }

    fn new<'a>(interface: &'a Interface, pin: &Path, program: &OwnedFd, mode: Mode) -> Result<Self, AttachFailure<'a>> {
        let offloads = Provisional::switch_off(interface, mode);
        let link = Link::attach(program.as_fd(), interface.index, mode)
            .map_err(|reason| AttachFailure { interface, reason })?;
        let mut claimed = Self::existing(interface, pin.to_owned(), link);
        claimed.is_provisional = true;
        claimed.offloads = offloads;
        Ok(claimed)
    }
}

impl Claim {
    /// Returns the XDP mode of the programs.
    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// Replaces each interface's program by the one given for its name, and pins the link, so it outlives this process.
    ///
    /// # Errors
    /// [`LoadError::Link`] if `programs` lacks an interface, or a BPF link cannot be pinned or updated. Programs on new
    /// interfaces are detached then.
    pub fn hand_over(mut self, directory: &Path, programs: &[(String, ProgramFd)]) -> Result<(), LoadError> {
        // New interfaces first: if one fails, all of them are detached again.
        self.interfaces.sort_by_key(|claimed| !claimed.is_provisional);
        for claimed in &self.interfaces {
            let error = |reason| LoadError::Link { path: claimed.pin.clone(), reason };
            if claimed.is_provisional {
                claimed.link.pin(&claimed.pin).map_err(error)?;
            }
            let program = programs.iter().find(|(name, _)| *name == claimed.name);
            let (_, program) = program.ok_or_else(|| error(io::ErrorKind::NotFound.into()))?;
            claimed.link.replace(program.as_fd()).map_err(error)?;
        }
        for claimed in &mut self.interfaces {
            claimed.is_provisional = false;
            claimed.offloads.commit(directory);
        }
        Ok(())
    }
}

/// Returns whether the data plane pinned in `directory` is attached to any interface.
pub fn is_attached(directory: &Path) -> Result<bool, LoadError> {
    Ok(pins(directory)?.iter().any(|pin| is_link(pin)))
}

/// Attaches a loaded program to one interface, or replaces the program that is attached.
///
/// # Errors
/// Fails if `program` is not loaded, or if [`claim`] or [`Claim::hand_over`] fails. The attached program is unchanged
/// then.
pub fn attach(program: &Xdp, directory: &Path, interface: &Interface, mode: XdpMode) -> Result<Mode, LoadError> {
    let claim = claim(directory, &[(interface, mode)])?;
    let mode = claim.mode();
    let program = program.fd().and_then(|fd| Ok(fd.try_clone()?));
    let program = program.map_err(|source| LoadError::Program { program: "redirector", source })?;
    claim.hand_over(directory, &[(interface.name.clone(), program)])?;
    Ok(mode)
}

/// Returns how often an interface's program has run; the kernel counts this only if BPF statistics are on. `None` if
/// the interface has no program of the data plane.
pub fn run_count(directory: &Path, interface: &Interface) -> Option<u64> {
    let link = Link::open(&link_pin(directory, &interface.name)).ok()?;
    program(&link).map(|program| program.run_count())
}

/// Returns the program that is attached to an interface, so that test packets can pass it.
pub fn attached_program(directory: &Path, interface: &str) -> io::Result<Xdp> {
    let info = program(&Link::open(&link_pin(directory, interface))?).ok_or(io::ErrorKind::NotFound)?;
    Xdp::from_program_info(info, "redirector".into(), XdpAttachType::Interface).map_err(io::Error::other)
}

/// Returns the program of a link.
fn program(link: &Link) -> Option<ProgramInfo> {
    let id = link.program().ok()?;
    loaded_programs().filter_map(Result::ok).find(|program| program.id() == id)
}

/// Detaches an interface's program and attaches it again. Needed if the driver lost it, for example by a reset, or if
/// the interface was created again.
///
/// # Errors
/// Fails if the old BPF link cannot be opened or detached, or the new one cannot be attached or pinned. The call can be
/// repeated.
pub fn reattach(directory: &Path, interface: &Interface, mode: Mode) -> Result<(), LoadError> {
    let pin = link_pin(directory, &interface.name);
    let error = |reason| LoadError::Link { path: pin.clone(), reason };
    let old = Link::open(&pin).map_err(error)?;
    let program = program(&old).ok_or_else(|| error(io::ErrorKind::NotFound.into()))?;
    let program = program.fd().map_err(|source| LoadError::Program { program: "redirector", source })?;
    old.detach().map_err(error)?;
    let mut offloads = Provisional::switch_off(interface, mode);
    // The old link's pin keeps the program loaded until the new link exists.
    let new = Link::attach(program.as_fd(), interface.index, mode)
        .map_err(|reason| AttachFailure { interface, reason }.explain(mode, None))?;
    offloads.commit(directory);
    let next = directory.join("next-link");
    new.pin(&next).and_then(|()| fs::rename(&next, &pin)).map_err(error)
}

/// Detaches the program from all interfaces but these.
pub fn detach_others(directory: &Path, keep: &[&Interface]) -> Result<(), LoadError> {
    for pin in pins(directory)?.into_iter().filter(|pin| is_link(pin)) {
        if !keep.iter().any(|interface| link_pin(directory, &interface.name) == pin) {
            detach(&pin)?;
        }
    }
    restore_offloads(directory, keep);
    Ok(())
}

fn detach(pin: &Path) -> Result<(), LoadError> {
    // Detach explicitly, because offloads can be switched on only afterwards. If it fails, removing the pin detaches it
    // a little later.
    if let Err(error) = Link::open(pin).and_then(|link| link.detach()) {
        tracing::debug!(pin = %pin.display(), %error, "cannot detach the link; removing its pin");
    }
    remove(pin)
}

fn restore_offloads(directory: &Path, keep: &[&Interface]) -> Vec<Restored> {
    offloads::restore(directory, keep).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot restore offloads, their earlier state is unknown: check `ethtool -k`");
        Vec::new()
    })
}

pub(super) fn pins(directory: &Path) -> Result<Vec<PathBuf>, LoadError> {
    let error = |source| LoadError::Directory { doing: "reading", path: directory.to_owned(), source };
    let entries = fs::read_dir(directory).map_err(error)?;
    entries.map(|entry| Ok(entry.map_err(error)?.path())).collect()
}

pub(super) fn remove(path: &Path) -> Result<(), LoadError> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    removed.map_err(|source| LoadError::Directory { doing: "removing", path: path.to_owned(), source })
}

/// Detaches all programs and removes the pins of all versions. Links go first, so that no program runs with half of its
/// maps. Undoes the [`host_setup`]. Returns the offloads that were on before, or `None` if nothing was pinned.
///
/// # Errors
/// Fails if a directory cannot be listed, or a BPF link or a pin cannot be removed. A failure to undo the host setup is
/// only logged.
pub fn unload(all: &Path) -> Result<Option<Vec<Restored>>, LoadError> {
    if !all.exists() {
        return Ok(None);
    }
    let mut restored = Vec::new();
    for version in pins(all)? {
        let (links, others): (Vec<_>, Vec<_>) = pins(&version)?.into_iter().partition(|pin| is_link(pin));
        links.iter().try_for_each(|pin| detach(pin))?;
        restored.extend(restore_offloads(&version, &[]));
        if let Err(error) = host_setup::undo(&version).and_then(|()| local_clients::remove(&version)) {
            tracing::warn!("VIPs or ARP settings may remain, check `ip address show lo`: {}", with_causes(&error));
        }
        others.iter().try_for_each(|pin| remove(pin))?;
        remove(&version)?;
    }
    remove(all)?;
    Ok(Some(restored))
}

#[cfg(test)]
mod tests {
    use super::*;

    const AUTO: XdpMode = XdpMode::Auto;

    #[test]
    fn all_interfaces_get_one_mode() {
        let native_first = (Mode::Native, Some(Mode::Generic));
        for (configured, running, expected) in [
            ([AUTO, AUTO], None, native_first),
            ([XdpMode::Native, AUTO], None, (Mode::Native, None)),
            ([AUTO, XdpMode::Generic], None, (Mode::Generic, None)),
            // A running data plane keeps its mode.
            ([AUTO, AUTO], Some(Mode::Generic), (Mode::Generic, None)),
            ([AUTO, AUTO], Some(Mode::Native), (Mode::Native, None)),
            ([XdpMode::Native; 2], Some(Mode::Generic), (Mode::Generic, None)),
        ] {
            let [eth0, eth1] = configured;
            let running: Vec<_> = running.map(|mode| ("eth0", mode)).into_iter().collect();
            let modes = modes(&[("eth0", eth0), ("eth1", eth1)], &running, None);
            assert_eq!(modes.expect("they fit"), expected, "{configured:?}, {running:?}");
        }
    }

    #[test]
    fn hazard_makes_auto_generic_unless_native_is_required_or_runs() {
        for (configured, running, expected) in [
            (AUTO, &[][..], Mode::Generic),
            (XdpMode::Native, &[], Mode::Native),
            (AUTO, &[("eth0", Mode::Native)], Mode::Native),
        ] {
            let hazard = Hazard::HiddenFrames { nic: "eth0".into(), limit: 3498 };
            let modes = modes(&[("eth0", configured)], running, Some(hazard));
            assert_eq!(modes.expect("they fit"), (expected, None), "{configured:?}, {running:?}");
        }
    }

    #[test]
    fn mixed_modes_are_rejected() {
        let error = modes(&[("eth0", XdpMode::Generic), ("eth1", XdpMode::Native), ("eth2", AUTO)], &[], None);
        let message = error.expect_err("packets from eth1 to eth0 would be lost").to_string();
        assert!(
            message.starts_with("eth1 uses native XDP and eth0 generic") && message.contains("same `mode`"),
            "{message}"
        );
        let error = modes(&[("eth0", AUTO), ("eth1", AUTO)], &[("eth0", Mode::Native), ("eth1", Mode::Generic)], None);
        assert!(error.expect_err("the same").to_string().contains("redirector unload"));
    }
}
