//! A model checker and a simulator for the protocol, covering hosts, clocks, network and store.

mod checks;
mod explore;
mod instance;
mod mutations;
mod simulation;
mod simulation_tests;
mod store;
mod world;
