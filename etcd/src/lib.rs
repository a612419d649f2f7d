//! etcd's v3 API on sharded data.
