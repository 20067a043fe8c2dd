mod delivery;
mod errors;
mod scenarios;
