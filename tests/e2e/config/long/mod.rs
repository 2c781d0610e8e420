//! Changes that some nodes cannot apply.

mod lagging;
