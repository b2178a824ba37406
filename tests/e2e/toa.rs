//! Sending to the Toa framework, running beside it, and taking over from it.
//!
//! Toa's rows, pump and index management are imitated. Its AMQP client, comq, is the real one.

mod indexes;
