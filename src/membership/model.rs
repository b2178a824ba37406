//! The protocol in a model of everything around it: hosts, their clocks, the network and the store.

mod checks;
mod explore;
mod instance;
mod mutations;
mod simulation;
mod simulation_tests;
mod store;
mod world;
