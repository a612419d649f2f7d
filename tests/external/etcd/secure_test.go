package etcd

import (
	"context"
	"crypto/tls"
	"path/filepath"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func TestRolesAndPrefixes(t *testing.T) {
	if *target == etcd {
		t.Skip("these are Esker's roles")
	}
	dir := t.TempDir()
	for _, line := range []string{
		"create-ca", "create-node 127.0.0.1", "create-client admin --role admin",
		"create-client shop --role client --prefix shop/", "create-client reader --role read-only",
		"create-client monitor --role monitor",
	} {
		args := append(strings.Fields("cert "+line), "--certs-dir", dir)
		if output, err := command(bounded(t), *eskerPath, args...).CombinedOutput(); err != nil {
			t.Fatalf("esker cert %s: %v: %s", line, err, output)
		}
	}
	files := func(name string) transport.TLSInfo {
		stem := filepath.Join(dir, "client."+name)
		return transport.TLSInfo{TrustedCAFile: filepath.Join(dir, "ca.crt"), CertFile: stem + ".crt", KeyFile: stem + ".key"}
	}
	config := func(name string) *tls.Config { return try(files(name).ClientConfig()).of(t) }
	c := startCluster(t, clusterOptions{eskerFlags: []string{"--certs-dir", dir}, tls: config("admin")})
	admin := c.direct[0]
	foreign := try(admin.Grant(bounded(t), 600)).of(t).ID
	try(admin.Put(bounded(t), "secret", "1", clientv3.WithLease(foreign))).of(t)

	// A node that does not lead must pass the caller on, and not act in its own name.
	leader := c.leader()
	for where, endpoint := range map[string]string{"at the leader": c.endpoints[leader], "at a follower": c.endpoints[(leader+1)%members]} {
		t.Run(where, func(t *testing.T) {
			ctx, cancel := context.WithCancel(bounded(t))
			defer cancel()
			shop, reader := connect(t, config("shop"), endpoint), connect(t, config("reader"), endpoint)
			revision := try(shop.Put(ctx, "shop/a", "1")).of(t).Header.Revision
			equal(t, "the own keys", try(shop.Get(ctx, "shop/a", clientv3.WithPrefix())).of(t).Count, 1)
			own := <-shop.Watch(ctx, "shop/", clientv3.WithPrefix(), clientv3.WithRev(revision))
			equal(t, "the own events", len(own.Events), 1)
			session := newSession(t, shop, 60)
			must(t, concurrency.NewMutex(session, "shop/lock").Lock(ctx))
			must(t, session.Close())
			equal(t, "what a reader reads", try(reader.Get(ctx, "secret")).of(t).Count, 1)
			equal(t, "a reader's txn", try(reader.Txn(ctx).Then(clientv3.OpGet("secret")).Commit()).of(t).Succeeded, true)

			lease, secret := int64(try(shop.Grant(ctx, 60)).of(t).ID), []byte("secret")
			locks := v3lockpb.NewLockClient(shop.ActiveConnection())
			nested := clientv3.OpTxn(nil, nil, []clientv3.Op{clientv3.OpDelete("secret")})
			watched := <-shop.Watch(ctx, "s", clientv3.WithPrefix(), clientv3.WithRev(revision))
			for what, err := range map[string]error{
				"a get outside":                  try(shop.Get(ctx, "secret")).err,
				"a put outside":                  try(shop.Put(ctx, "shop0", "")).err,
				"a range without an end":         try(shop.Get(ctx, "shop/", clientv3.WithFromKey(), clientv3.WithCountOnly())).err,
				"a deletion across the prefix":   try(shop.Delete(ctx, "s", clientv3.WithPrefix())).err,
				"a comparison outside":           try(shop.Txn(ctx).If(clientv3.Compare(clientv3.Value("secret"), "=", "1")).Commit()).err,
				"a nested deletion outside":      try(shop.Txn(ctx).Else(nested).Commit()).err,
				"a watch across the prefix":      watched.Err(),
				"a lock outside":                 try(locks.Lock(ctx, &v3lockpb.LockRequest{Name: secret, Lease: lease})).err,
				"an unlock outside":              try(locks.Unlock(ctx, &v3lockpb.UnlockRequest{Key: secret})).err,
				"an election outside":            try(v3electionpb.NewElectionClient(shop.ActiveConnection()).Leader(ctx, &v3electionpb.LeaderRequest{Name: secret})).err,
				"the revocation of others' keys": try(shop.Revoke(ctx, foreign)).err,
				"the keys of another's lease":    try(shop.TimeToLive(ctx, foreign, clientv3.WithAttachedKeys())).err,
				"a tenant's compaction":          try(shop.Compact(ctx, revision)).err,
				"a reader's put":                 try(reader.Put(ctx, "secret", "2")).err,
				"a reader's txn with a write":    try(reader.Txn(ctx).Else(nested).Commit()).err,
				"a reader's revocation":          try(reader.Revoke(ctx, foreign)).err,
				"a reader's compaction":          try(reader.Compact(ctx, revision)).err,
			} {
				if err == nil || !strings.Contains(err.Error(), rpctypes.ErrPermissionDenied.Error()) {
					t.Errorf("%s: %v", what, err)
				}
			}
			// The port refuses this role, in Esker's own words.
			refusal := try(connect(t, config("monitor"), endpoint).Get(ctx, "secret")).err
			equal(t, "a monitor's get", status.Code(refusal), codes.PermissionDenied)
			equal(t, "the secret", valueOf(try(admin.Get(ctx, "secret")).of(t).Kvs...), "1")
		})
	}

	t.Run("etcdctl", func(t *testing.T) {
		info := files("admin")
		e := newEtcdctl(t, c.endpoints, "--cacert", info.TrustedCAFile, "--cert", info.CertFile, "--key", info.KeyFile)
		e.expect("get secret", "secret 1")
		e.run("endpoint health --cluster")
		newEtcdctl(t, c.endpoints, "--cacert", info.TrustedCAFile).fails("get secret --command-timeout 1s --dial-timeout 1s", "Error")
		newEtcdctl(t, c.endpoints).fails("get secret --command-timeout 1s --dial-timeout 1s", "Error")
	})
}
