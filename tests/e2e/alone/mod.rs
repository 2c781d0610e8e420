//! Tests that measure time or load the whole machine. No other test runs beside them: see `.config/nextest.toml`.

mod chaos;
mod false_suspicions;
mod floods;
mod known_faults;
mod long;
mod overload;
mod shedding;
mod standby;
