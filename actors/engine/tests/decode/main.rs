//! Decoder tests: individual rules, comparison with an independent model, and streams from real
//! servers.

// The attribute makes clippy treat these modules, including their helpers, as test code.
#[cfg(test)]
mod agreement;
#[cfg(test)]
mod fixture;
#[cfg(test)]
mod model;
#[cfg(test)]
mod rules;
#[cfg(test)]
mod server;
