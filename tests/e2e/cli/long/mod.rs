//! Generated requests to the API.

mod description;
