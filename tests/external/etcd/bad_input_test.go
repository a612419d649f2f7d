package etcd

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
)

func createWatch(key string) *pb.WatchRequest {
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte(key)}}}
}

func TestBadInput(t *testing.T) {
	c := startCluster(t, clusterOptions{})
	leader := c.leader()
	client, follower := c.direct[leader], (leader+1)%members
	withinBudget := func(t *testing.T) {
		for i, node := range c.nodes {
			peak := node.peakMiB()
			t.Logf("node %d has had %d MiB", i, peak)
			if *target == esker && peak > memoryBudgetMiB {
				t.Errorf("that is above its budget of %d MiB", memoryBudgetMiB)
			}
		}
	}
	// A connection whose fixed window lets the client buffer next to nothing.
	narrow := func(t *testing.T, node int) pb.Watch_WatchClient {
		conn := try(grpc.NewClient(c.endpoints[node], grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithInitialWindowSize(1<<16), grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30)))).of(t)
		t.Cleanup(func() { conn.Close() })
		ctx, cancel := context.WithTimeout(t.Context(), 10*maxWait)
		t.Cleanup(cancel)
		return try(pb.NewWatchClient(conn).Watch(ctx)).of(t)
	}

	t.Run("other calls are refused by name", func(t *testing.T) {
		if *target != esker {
			t.Skip("etcd serves them")
		}
		for _, method := range []string{"KV/RangeStream", "Maintenance/Defragment", "Cluster/MemberAdd", "Auth/AuthEnable"} {
			err := client.ActiveConnection().Invoke(bounded(t), "/etcdserverpb."+method, &pb.StatusRequest{}, &pb.StatusResponse{})
			if status.Code(err) != codes.Unimplemented || !strings.Contains(err.Error(), method) {
				t.Errorf("%s: %v", method, err)
			}
		}
	})

	t.Run("each has etcd's error", func(t *testing.T) {
		ctx, client := bounded(t), c.direct[follower]
		expired := try(client.Grant(ctx, 1)).of(t).ID
		old := try(client.Put(ctx, "expiring", "", clientv3.WithLease(expired))).of(t).Header.Revision
		awaitCount(t, client, "expiring", 0)
		now := try(client.Put(ctx, "k", strings.Repeat("v", 1_500_000))).of(t).Header.Revision
		try(client.Compact(ctx, now)).of(t)
		var puts []clientv3.Op
		for i := range 129 {
			puts = append(puts, clientv3.OpPut(fmt.Sprint("many/", i), ""))
		}
		try(client.Txn(ctx).Then(puts[:128]...).Commit()).of(t)
		watched := <-client.Watch(ctx, "k", clientv3.WithRev(old))
		equal(t, "the revision of the compaction", watched.CompactRevision, now)
		for what, errors := range map[string][2]error{
			"a compacted get":        {try(client.Get(ctx, "k", clientv3.WithRev(old))).err, rpctypes.ErrCompacted},
			"a compacted watch":      {watched.Err(), rpctypes.ErrCompacted},
			"a repeated compaction":  {try(client.Compact(ctx, now)).err, rpctypes.ErrCompacted},
			"a future get":           {try(client.Get(ctx, "k", clientv3.WithRev(futureRevision))).err, rpctypes.ErrFutureRev},
			"a future compaction":    {try(client.Compact(ctx, futureRevision)).err, rpctypes.ErrFutureRev},
			"an expired lease's put": {try(client.Put(ctx, "k", "", clientv3.WithLease(expired))).err, rpctypes.ErrLeaseNotFound},
			"its renewal":            {try(client.KeepAliveOnce(ctx, expired)).err, rpctypes.ErrLeaseNotFound},
			"its revocation":         {try(client.Revoke(ctx, expired)).err, rpctypes.ErrLeaseNotFound},
			"too long a lifetime":    {try(client.Grant(ctx, 1<<40)).err, rpctypes.ErrLeaseTTLTooLarge},
			"129 operations":         {try(client.Txn(ctx).Then(puts...).Commit()).err, rpctypes.ErrTooManyOps},
			"as many, nested":        {try(client.Txn(ctx).Then(clientv3.OpTxn(nil, puts[:128], nil)).Commit()).err, rpctypes.ErrTooManyOps},
			"a key twice":            {try(client.Txn(ctx).Then(puts[0], puts[0]).Commit()).err, rpctypes.ErrDuplicateKey},
			"too large a value":      {try(client.Put(ctx, "k", strings.Repeat("v", 1_600_000))).err, rpctypes.ErrRequestTooLarge},
			"an empty key":           {try(client.Put(ctx, "", "")).err, rpctypes.ErrEmptyKey},
		} {
			if errors[0] != errors[1] {
				t.Errorf("%s: got %v, want %v", what, errors[0], errors[1])
			}
		}
	})

	t.Run("100,000 watches on one connection", func(t *testing.T) {
		const count = 100_000
		stream := narrow(t, follower)
		sent := inBackground(func() (err error) {
			for i := 0; i < count && err == nil; i++ {
				err = stream.Send(createWatch(fmt.Sprint("watched/", i)))
			}
			return err
		})
		refused, reason := 0, ""
		for range count {
			if response := try(stream.Recv()).of(t); response.Canceled {
				refused, reason = refused+1, response.CancelReason
				equal(t, "a refusal has a reason", reason != "", true)
			}
		}
		must(t, <-sent)
		t.Logf("%d were refused: %q", refused, reason)
		try(client.Put(bounded(t), "watched/7", "seen")).of(t)
		equal(t, "the event", string(try(stream.Recv()).of(t).Events[0].Kv.Value), "seen")
		withinBudget(t)
	})

	t.Run("consumers that do not read", func(t *testing.T) {
		// Together they are owed twice the budget.
		values, value := size(0, 64, 1024), strings.Repeat("v", 256<<10)
		var streams []pb.Watch_WatchClient
		for i := range 2 * memoryBudgetMiB * 4 / values {
			stream := narrow(t, []int{leader, follower}[i%2])
			must(t, stream.Send(createWatch("unread")))
			try(stream.Recv()).of(t)
			streams = append(streams, stream)
		}
		var revisions []int64
		began := time.Now()
		for range values {
			revisions = append(revisions, try(client.Put(bounded(t), "unread", value)).of(t).Header.Revision)
		}
		t.Logf("%d MiB were written in %v", values/4, time.Since(began).Round(time.Millisecond))
		withinBudget(t)
		// One that reads at last has missed nothing.
		for _, stream := range streams[:2] {
			for left := revisions; len(left) > 0; {
				response := try(stream.Recv()).of(t)
				equal(t, "cancelled: "+response.CancelReason, response.Canceled, false)
				for _, event := range response.Events {
					equal(t, "the next revision", event.Kv.ModRevision, left[0])
					left = left[1:]
				}
			}
		}
		withinBudget(t)
	})

	t.Run("a watch that needs a leader ends without one", func(t *testing.T) {
		watch := c.direct[follower].Watch(clientv3.WithRequireLeader(bounded(t)), "k", clientv3.WithCreatedNotify())
		equal(t, "created", (<-watch).Created, true)
		c.nodes[leader].kill()
		c.nodes[(leader+2)%members].kill()
		response := <-watch
		equal(t, "the error", response.Err(), rpctypes.ErrNoLeader)
	})
}
