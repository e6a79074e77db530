//! Kafka's protocol, tested with single requests. `benches/system/compat/kafka-clients` runs real clients.

mod access_control;
mod fetch;
mod groups;
pub(crate) mod matrix_operations;
mod monitoring;
mod produce;
mod shared_limits;
pub(crate) mod test_client;
mod topics;
mod transactional_offsets;
mod transactional_producer;
mod transactions;
