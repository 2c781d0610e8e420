//! Loads each program once, and pins it. Later agents adopt the pin, so that the kernel does not verify it again.
//!
//! A loaded program is bound to its code, its XDP mode and its maps. The name of its pin has a fingerprint of all three,
//! so that an upgrade or a recreated map never meets an outdated program.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io, thread};

use aya::Ebpf;
use aya::maps::{Map, MapData, MapInfo, ProgramArray};
use aya::programs::{ProgramFd, TestRun as _, TestRunOptions, Xdp};
use aya_obj::programs::XdpAttachType;
use parking_lot::Mutex;
use redirector_base::bpf::link::Mode;
use redirector_config::Config;
use redirector_ebpf::abi::EVERY_INTERFACE;

use super::attach;
use super::load::{self, LoadError, PINNED};
use super::shared::ProgramSet;

/// Start of the name of each pinned program.
pub const PIN_PREFIX: &str = "program-";

/// The verdict of the timer's program if the kernel had no memory for the timer.
const XDP_DROP: u32 = 1;

/// The verdict that passes a packet to the kernel's network stack.
const XDP_PASS: u32 = 2;

/// How often to try to start the timer. The kernel allocates it atomically, which can fail although memory is free.
const TIMER_TRIES: u32 = 20;

/// Provides the programs of a data plane whose maps are pinned.
pub struct Loader<'a> {
    object: &'a [u8],
    directory: &'a Path,
    mode: Mode,
    /// Prefix of the pins that match this object, mode and maps.
    pin_prefix: String,
    /// The parsed object for [`EVERY_INTERFACE`], once a program has needed it.
    parsed: Option<Ebpf>,
}

impl<'a> Loader<'a> {
    /// Creates a loader for the maps in `directory`. If [`load::open`] has just opened them, `opened` saves parsing the
    /// object again.
    pub fn new(object: &'a [u8], directory: &'a Path, mode: Mode, opened: Option<Ebpf>) -> Result<Self, LoadError> {
        let mut fingerprint = DefaultHasher::new();
        (object, mode == Mode::Native).hash(&mut fingerprint);
        for name in PINNED {
            let path = directory.join(name);
            let map = MapInfo::from_pin(&path).map_err(|source| LoadError::Pinned { path, source })?;
            map.id().hash(&mut fingerprint);
        }
        let pin_prefix = format!("{PIN_PREFIX}{:016x}", fingerprint.finish());
        Ok(Self { object, directory, mode, pin_prefix, parsed: opened.filter(|_| mode == Mode::Native) })
    }

    /// Lets the kernel verify shared programs, so that [installing](Self::install) them takes no time.
    pub fn load(&mut self, programs: ProgramSet) -> Result<(), LoadError> {
        programs.iter().try_for_each(|(_, name)| self.program(name, EVERY_INTERFACE).map(drop))
    }

    /// Puts shared programs into the tail-call array. An attached fast path calls them from now on.
    ///
    /// # Errors
    /// Fails if the array cannot be written, or the kernel rejects a program. After a rejection the array is unchanged.
    pub fn install(&mut self, programs: ProgramSet) -> Result<(), LoadError> {
        let mut loaded = Vec::new();
        for (index, name) in programs.iter() {
            loaded.push((index, self.file_descriptor(name, EVERY_INTERFACE)?));
        }

        let path = self.directory.join("PROGRAMS");
        let error = |source| LoadError::Pinned { path: path.clone(), source };
        let array = MapData::from_pin(&path).map_err(error)?;
        let mut array = ProgramArray::try_from(Map::ProgramArray(array)).map_err(error)?;
        loaded.iter().try_for_each(|(index, program)| array.set(*index, program, 0).map_err(error))
    }

    /// Returns the fast path for the interface with this number.
    pub fn fast_path(&mut self, interface: u32) -> Result<ProgramFd, LoadError> {
        self.file_descriptor("redirector", interface)
    }

    /// Returns the program that passes all packets.
    pub fn passing(&mut self) -> Result<ProgramFd, LoadError> {
        self.file_descriptor("redirector_pass", EVERY_INTERFACE)
    }

    /// Returns the timer, without starting it.
    pub fn timer(&mut self) -> Result<Timer, LoadError> {
        self.program("redirector_timer", EVERY_INTERFACE).map(Timer)
    }

    /// Removes the pins of programs with another fingerprint, which would keep their memory and their maps.
    pub fn unpin_outdated(self) -> Result<(), LoadError> {
        for pin in attach::pins(self.directory)? {
            let name = pin.file_name().unwrap_or_default().to_string_lossy();
            if name.starts_with(PIN_PREFIX) && !name.starts_with(&self.pin_prefix) {
                attach::remove(&pin)?;
            }
        }
        Ok(())
    }

    fn file_descriptor(&mut self, name: &'static str, interface: u32) -> Result<ProgramFd, LoadError> {
        let descriptor = self.program(name, interface)?.fd().and_then(|fd| Ok(fd.try_clone()?));
        descriptor.map_err(|source| LoadError::Program { program: name, source })
    }

    /// Opens a program's pin. Loads the program first if it has none.
    fn program(&mut self, name: &'static str, interface: u32) -> Result<Xdp, LoadError> {
        let pin = self.directory.join(match interface {
            EVERY_INTERFACE => format!("{}-{name}", self.pin_prefix),
            number => format!("{}-{name}-{number}", self.pin_prefix),
        });
        if !pin.exists() {
            self.load_and_pin(name, interface, &pin)?;
        }
        Xdp::from_pin(&pin, XdpAttachType::Interface).map_err(|source| LoadError::Program { program: name, source })
    }

    fn load_and_pin(&mut self, name: &'static str, interface: u32, pin: &Path) -> Result<(), LoadError> {
        // aya sets the interface's number while it parses the object, so each fast path needs an instance of its own.
        let is_shared = interface == EVERY_INTERFACE;
        let mut ebpf = match self.parsed.take_if(|_| is_shared) {
            Some(parsed) => parsed,
            None => load::instantiate(self.object, self.directory, self.mode, interface)?,
        };
        load::program(&mut ebpf, name)?.pin(pin).map_err(|error| LoadError::Directory {
            doing: "pinning",
            path: pin.to_owned(),
            source: io::Error::other(error),
        })?;
        if is_shared {
            self.parsed = Some(ebpf);
        }
        Ok(())
    }
}

/// The program of the kernel timer that writes the alive bits.
pub struct Timer(Xdp);

impl Timer {
    /// Starts the timer. One that is running already continues with this program.
    pub fn start(&self) -> Result<(), LoadError> {
        let frame = [0; 64];
        for _ in 0..TIMER_TRIES {
            let options = TestRunOptions { data_in: Some(&frame), repeat: 1, ..TestRunOptions::default() };
            let ran = self.0.test_run(options).map_err(|error| LoadError::Timer { reason: error.to_string() })?;
            match ran.return_value {
                XDP_PASS => return Ok(()),
                XDP_DROP => thread::sleep(Duration::from_millis(1)),
                _ => break,
            }
        }
        Err(LoadError::Timer { reason: "the kernel did not create a timer".to_owned() })
    }
}

/// Adds those of the programs that a running data plane lacks. It blocks while the kernel verifies them.
pub fn add(directory: &Path, mode: Mode, programs: ProgramSet) -> Result<(), LoadError> {
    // Two changes may need the same program at once, and only one could pin it.
    static LOADING: Mutex<()> = Mutex::new(());
    let _loading = LOADING.lock();

    let missing = programs - ProgramSet::installed(directory);
    if missing.is_empty() {
        return Ok(());
    }
    Loader::new(load::OBJECT, directory, mode, None)?.install(missing)
}

/// Loads a data plane with these shared programs, and attaches nothing. Returns the object with the loaded fast path of
/// interface 0.
pub fn single(object: &[u8], directory: &Path, config: &Config, programs: ProgramSet) -> Result<Ebpf, LoadError> {
    let opened = load::open(object, directory, config)?;
    Loader::new(object, directory, Mode::Native, Some(opened))?.install(programs)?;
    let mut ebpf = load::instantiate(object, directory, Mode::Native, 0)?;
    load::program(&mut ebpf, "redirector")?;
    Ok(ebpf)
}

/// Lets the kernel verify this binary's version of each program that a node runs. They get maps of their own for that
/// time, and are not attached.
pub fn verify(config: &Config) -> Result<(), LoadError> {
    let running = ProgramSet::installed(&load::directory(&config.node.pin_dir));
    // Verify all programs if the running ones are unknown, as with a release that has another map layout.
    let programs = if running.is_empty() { ProgramSet::ALL } else { running | ProgramSet::BASE };

    let mut pins = config.node.pin_dir.components().collect::<PathBuf>().into_os_string();
    pins.push("-check");
    // A killed check may have left its pins.
    let _ = fs::remove_dir_all(&pins);
    // The verifier does not depend on the size of the flow tables, and the host may lack the memory for two of each.
    let mut config = config.clone();
    (config.map_sizes.flows4, config.map_sizes.flows6) = (1024, 1024);
    let loaded = single(load::OBJECT, &load::prepare(Path::new(&pins))?, &config, programs)
        .and_then(|mut ebpf| load::program(&mut ebpf, "redirector_timer").map(drop));
    let removed = fs::remove_dir_all(&pins);
    loaded.and(removed.map_err(|source| LoadError::Directory { doing: "removing", path: pins.into(), source }))
}
