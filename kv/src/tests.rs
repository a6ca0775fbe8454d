//! Tests of the table and the prefix cache.
