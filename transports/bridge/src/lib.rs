//! Store-and-forward bridge between message brokers.
