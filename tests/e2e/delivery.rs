//! Every committed row is delivered, whatever fails on the way, and at a bounded cost.

mod change_stream;
mod headers;
mod memory;
mod names;
mod shutdown;
mod surroundings;
