//! Black-box tests of the sidecar and the library behind `mongos`.

mod app;
mod chaos;
mod ordered;
mod outage;
mod polling;
mod service;
mod setup;
