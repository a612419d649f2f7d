package etcd

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

func awaitCount(t testing.TB, client *clientv3.Client, prefix string, want int64) {
	t.Helper()
	eventually(t, "the keys of "+prefix, func(ctx context.Context) error {
		found, err := client.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
		if err == nil && found.Count != want {
			return fmt.Errorf("there are %d instead of %d", found.Count, want)
		}
		return err
	})
}

func newSession(t testing.TB, client *clientv3.Client, ttl int) *concurrency.Session {
	session := try(concurrency.NewSession(client, concurrency.WithTTL(ttl))).of(t)
	t.Cleanup(session.Orphan)
	return session
}

// inParallel runs work count times at once, and fails if any of them does.
func inParallel(t testing.TB, count int, work func(int) error) {
	t.Helper()
	failures := make([]error, count)
	var group sync.WaitGroup
	for i := range count {
		group.Go(func() { failures[i] = work(i) })
	}
	group.Wait()
	for _, err := range failures {
		must(t, err)
	}
}

func inBackground(work func() error) <-chan error {
	ended := make(chan error, 1)
	go func() { ended <- work() }()
	return ended
}

func TestConcurrency(t *testing.T) {
	c := startCluster(t, clusterOptions{})
	client := c.client()

	t.Run("a mutex has one holder", func(t *testing.T) {
		ctx := bounded(t)
		var inside, entries atomic.Int32
		var mutexes []*concurrency.Mutex
		for i := range 6 {
			mutexes = append(mutexes, concurrency.NewMutex(newSession(t, c.direct[i%members], 60), "mutex"))
		}
		inParallel(t, len(mutexes), func(i int) error {
			for range 10 {
				if err := mutexes[i].Lock(ctx); err != nil {
					return err
				}
				inside.Add(1)
				_, err := client.Put(ctx, "counter", strconv.Itoa(int(entries.Add(1))))
				if inside.Add(-1) != 0 {
					return errors.New("two clients hold the mutex")
				}
				if err := errors.Join(err, mutexes[i].Unlock(ctx)); err != nil {
					return err
				}
			}
			return nil
		})
		equal(t, "the counter", string(try(client.Get(ctx, "counter")).of(t).Kvs[0].Value), "60")
		must(t, mutexes[0].Lock(ctx))
		equal(t, "a second attempt", mutexes[1].TryLock(ctx), concurrency.ErrLocked)
	})

	t.Run("the mutex of a dead client is released", func(t *testing.T) {
		ctx, dead := bounded(t), newSession(t, client, 3)
		first := concurrency.NewMutex(dead, "orphan")
		must(t, first.Lock(ctx))
		dead.Orphan()
		must(t, concurrency.NewMutex(newSession(t, client, 60), "orphan").Lock(ctx))
		equal(t, "the fence", try(client.Txn(ctx).If(first.IsOwner()).Commit()).of(t).Succeeded, false)
		equal(t, "a renewal", try(client.KeepAliveOnce(ctx, dead.Lease())).err, rpctypes.ErrLeaseNotFound)
	})

	t.Run("an election is observed", func(t *testing.T) {
		ctx := bounded(t)
		one := concurrency.NewElection(newSession(t, c.direct[0], 60), "election")
		two := concurrency.NewElection(newSession(t, c.direct[1], 60), "election")
		equal(t, "no leader", try(one.Leader(ctx)).err, concurrency.ErrElectionNoLeader)
		must(t, one.Campaign(ctx, "one"))
		observed := concurrency.NewElection(newSession(t, c.direct[2], 60), "election").Observe(ctx)
		expect := func(want string) { equal(t, "the leader", string((<-observed).Kvs[0].Value), want) }
		expect("one")
		elected := inBackground(func() error { return two.Campaign(ctx, "two") })
		awaitCount(t, client, "election/", 2)
		must(t, one.Proclaim(ctx, "again"))
		expect("again")
		equal(t, "elected too early", len(elected), 0)
		must(t, one.Resign(ctx))
		must(t, <-elected)
		expect("two")
	})

	t.Run("software transactions keep a total", func(t *testing.T) {
		ctx := bounded(t)
		add := func(stm concurrency.STM, account, amount int) {
			key := fmt.Sprint("account/", account%3)
			balance, _ := strconv.Atoi(stm.Get(key))
			stm.Put(key, strconv.Itoa(balance+amount))
		}
		levels := []concurrency.Isolation{concurrency.SerializableSnapshot, concurrency.Serializable, concurrency.RepeatableReads}
		inParallel(t, 6, func(i int) (err error) {
			for step := 0; step < 10 && err == nil; step++ {
				_, err = concurrency.NewSTM(c.direct[i%members], func(stm concurrency.STM) error {
					add(stm, i, -i)
					add(stm, i+1, i)
					return nil
				}, concurrency.WithAbortContext(ctx), concurrency.WithIsolation(levels[i%3]))
			}
			return err
		})
		var balances []string
		for _, pair := range try(client.Get(ctx, "account/", clientv3.WithPrefix())).of(t).Kvs {
			balances = append(balances, string(pair.Value))
		}
		equal(t, "the balances", fmt.Sprint(balances), "[40 -20 -20]")
	})

	t.Run("the lock service shares its locks with the client's", func(t *testing.T) {
		ctx, service := bounded(t), v3lockpb.NewLockClient(client.ActiveConnection())
		lease := int64(try(client.Grant(ctx, 60)).of(t).ID)
		held := try(service.Lock(ctx, &v3lockpb.LockRequest{Name: []byte("shared"), Lease: lease})).of(t)
		mutex := concurrency.NewMutex(newSession(t, client, 60), "shared")
		equal(t, "a second attempt", mutex.TryLock(ctx), concurrency.ErrLocked)
		try(service.Unlock(ctx, &v3lockpb.UnlockRequest{Key: held.Key})).of(t)
		must(t, mutex.TryLock(ctx))
	})

	t.Run("the election service", func(t *testing.T) {
		ctx, service, name := bounded(t), v3electionpb.NewElectionClient(client.ActiveConnection()), []byte("service")
		lease := int64(try(client.Grant(ctx, 60)).of(t).ID)
		leader := try(service.Campaign(ctx, &v3electionpb.CampaignRequest{Name: name, Lease: lease, Value: []byte("1")})).of(t).Leader
		observed := try(service.Observe(ctx, &v3electionpb.LeaderRequest{Name: name})).of(t)
		equal(t, "the first value", string(try(observed.Recv()).of(t).Kv.Value), "1")
		proclaim := &v3electionpb.ProclaimRequest{Leader: leader, Value: []byte("2")}
		try(service.Proclaim(ctx, proclaim)).of(t)
		equal(t, "the second value", string(try(observed.Recv()).of(t).Kv.Value), "2")
		equal(t, "the leader", string(try(service.Leader(ctx, &v3electionpb.LeaderRequest{Name: name})).of(t).Kv.Key), string(leader.Key))
		try(service.Resign(ctx, &v3electionpb.ResignRequest{Leader: leader})).of(t)
		equal(t, "after the resignation", rpctypes.ErrorDesc(try(service.Proclaim(ctx, proclaim)).err), concurrency.ErrElectionNotLeader.Error())
	})

	// etcd#11456
	t.Run("no lock is granted to a lease that ended while it waited", func(t *testing.T) {
		ctx, service := bounded(t), v3lockpb.NewLockClient(client.ActiveConnection())
		holder := concurrency.NewMutex(newSession(t, client, 60), "late")
		must(t, holder.Lock(ctx))
		lease := try(client.Grant(ctx, 60)).of(t).ID
		granted := inBackground(func() error {
			return try(service.Lock(ctx, &v3lockpb.LockRequest{Name: []byte("late"), Lease: int64(lease)})).err
		})
		awaitCount(t, client, "late/", 2)
		try(client.Revoke(ctx, lease)).of(t)
		must(t, holder.Unlock(ctx))
		if err := <-granted; err == nil || ctx.Err() != nil {
			t.Fatalf("the waiter was not refused: %v", err)
		}
	})

	// etcd#18089 and etcd#17780
	t.Run("compaction at a deletion loses neither its event nor its revision", func(t *testing.T) {
		try(client.Put(bounded(t), "deleted", "1")).of(t)
		revision := try(client.Delete(bounded(t), "deleted")).of(t).Header.Revision
		try(client.Compact(bounded(t), revision, clientv3.WithCompactPhysical())).of(t)
		c.restart(0, 1, 2)
		if now := try(c.direct[0].Get(bounded(t), "deleted")).of(t).Header.Revision; now < revision {
			t.Fatalf("the revision fell from %d to %d", revision, now)
		}
		response := <-c.direct[1].Watch(bounded(t), "deleted", clientv3.WithRev(revision))
		if len(response.Events) != 1 || response.Events[0].Type != clientv3.EventTypeDelete {
			t.Fatalf("the watch gave %v, %v", response.Events, response.Err())
		}
	})
}

// etcd#12528 and etcd#15247
func TestADeposedLeaderRevokesNoLiveLease(t *testing.T) {
	const ttl = 6
	c := startCluster(t, clusterOptions{})
	old := c.leader()
	client := c.direct[(old+1)%members]
	lease := try(client.Grant(bounded(t), ttl)).of(t).ID
	try(client.Put(bounded(t), "alive", "1", clientv3.WithLease(lease))).of(t)
	renewFor := func(span time.Duration) {
		for end := time.Now().Add(span); time.Now().Before(end); time.Sleep(200 * time.Millisecond) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			_, err := client.KeepAliveOnce(ctx, lease)
			cancel()
			if errors.Is(err, rpctypes.ErrLeaseNotFound) {
				t.Fatal("a lease that was renewed has ended")
			}
		}
	}
	// By the old leader's clock the lease has expired when it wakes.
	c.nodes[old].signal(syscall.SIGSTOP)
	renewFor((ttl + 2) * time.Second)
	c.nodes[old].signal(syscall.SIGCONT)
	renewFor(2 * time.Second)
	c.awaitAll()
	equal(t, "the key", try(c.direct[old].Get(bounded(t), "alive")).of(t).Count, 1)
}

// etcd#9395
func TestALeaseExpiresAlthoughLeadersChange(t *testing.T) {
	if *target == etcd || testing.Short() {
		t.Skip("it takes long, and etcd begins each lifetime anew after an election")
	}
	const ttl = 20
	c := startCluster(t, clusterOptions{})
	lease := try(c.direct[0].Grant(bounded(t), ttl)).of(t).ID
	try(c.direct[0].Put(bounded(t), "mortal", "1", clientv3.WithLease(lease))).of(t)
	for began := time.Now(); try(c.direct[0].Get(bounded(t), "mortal")).of(t).Count > 0; {
		if time.Since(began) > 4*ttl*time.Second {
			t.Fatal("the lease has outlived four lifetimes")
		}
		time.Sleep(ttl * time.Second / 3)
		c.restart(c.leader())
	}
}
