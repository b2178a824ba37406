//! Black-box tests of the sidecar and the library behind `mongos`.

mod chaos;
mod fixture;
mod ordered;
mod outage;
mod polling;
mod service;
mod setup;
