package clients

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/pingcap/kvproto/pkg/coprocessor"
	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	"github.com/tikv/client-go/v2/config"
	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/oracle"
	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/tikvrpc"
	"github.com/tikv/client-go/v2/txnkv"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

type feature struct {
	name string
	run  func(*testing.T)
}

// TestFeatures runs in order on one cluster, which ends up with raw and transactional keys.
func TestFeatures(t *testing.T) {
	for _, f := range slices.Concat([]feature{
		{"an unbounded reverse scan returns all keys or an error", func(t *testing.T) { unboundedReverseScan(t, txnV1) }},
		{"a new raw client scans all regions", unboundedRawScan},
		{"gzip is served", gzipIsServed},
		{"a split does not leave a commit undetermined", splitDuringCommit},
		{"fair locking locks past a newer commit", fairLocking},
		{"a deadlock is reported", deadlock},
		{"an insert fails if the key exists", inserts},
		{"transactional ranges are deleted and destroyed", rangeDeletion},
		{"a reader finishes an abandoned async commit", abandonedAsyncCommit},
		{"the safe timestamp passes a commit", safeTimestampAdvances},
		{"an unserved command fails at once with a reason", unservedCommand},
		{"bad input fails at once and leaves nothing", badInput},
		{"unknown stores and regions are reported as by PD", unknownIDs},
		{"GC resolves locks and keeps the data", garbageCollection},
	}, versionFeatures, []feature{
		{"SplitRegions splits and scatters", func(t *testing.T) { splitRegions(t, 4, true) }},
		{"timed-out calls do not end the connection", timedOutCalls},
	}) {
		t.Run(f.name, f.run)
	}
}

// The client sends up to 2,048 split keys in one request.
func TestLongSplitRegions(t *testing.T) { splitRegions(t, 2048, false) }

func numberedKeys(prefix string, count int) (keys []string) {
	for number := range count {
		keys = append(keys, numberedKey(prefix, number))
	}
	return keys
}

// failsAtOnce requires an error that the client takes as final. It counts requests, not time.
func failsAtOnce(t *testing.T, client txnClient, command string, call func() error) error {
	t.Helper()
	var sent atomic.Int64
	count := func(request *tikvrpc.Request) {
		if request.Type.String() == command {
			sent.Add(1)
		}
	}
	client.seen.before.Store(&count)
	defer client.seen.before.Store(nil)
	redirectsBefore := client.seen.redirects.Load()
	began := time.Now()
	err := call()
	t.Logf("%s, after %d ms: %.300v", command, time.Since(began).Milliseconds(), fmt.Sprint(err))
	redirects := client.seen.redirects.Load() - redirectsBefore
	if err == nil || sent.Load() == 0 || sent.Load() > 1+redirects {
		t.Fatalf("%s was sent %d times, with %d redirects", command, sent.Load(), redirects)
	}
	return err
}

func unboundedReverseScan(t *testing.T, s space) {
	client := newTxnClient(t, s)
	check(t, client.begin(t, "v", "a", "b", "y", "z").Commit(ctx))
	expected := []pair{{"z", "v"}, {"y", "v"}, {"b", "v"}, {"a", "v"}}
	scan := func(upper string) ([]pair, error) {
		return scanSnapshot(client.GetSnapshot(client.now(t)), "", upper, true)
	}
	found, err := scan("")
	check(t, err)
	check(t, compare("in one region", found, expected))

	control(t, s.splitRoute("m"))
	if found, err = scan(""); err != nil {
		t.Logf("over two regions: %v", err)
	} else {
		check(t, compare("over two regions", found, expected))
	}
	found, err = scan("\xff")
	check(t, err)
	check(t, compare("with an upper bound", found, expected))
}

// This leaves raw boundaries among the keys of the later tests, which their clients cannot decode.
func unboundedRawScan(t *testing.T) {
	keys, writer := []string{"\x00", "ba", "bb", "bb\x00", "bc", "gc/", "\xff"}, newRawClient(t, rawV1)
	check(t, writer.BatchPut(ctx, toBytes(keys), toBytes(keys)))
	for _, key := range keys[2:6] {
		control(t, rawV1.splitRoute(key))
	}
	found, _, err := newRawClient(t, rawV1).Scan(ctx, nil, nil, 100)
	check(t, err)
	if !slices.EqualFunc(found, toBytes(keys), bytes.Equal) {
		t.Errorf("found %q, expected %q", found, keys)
	}
}

func splitDuringCommit(t *testing.T) {
	client, splitter := newTxnClient(t, txnV1), newTxnClient(t, txnV1)
	for round := range 8 {
		// These keys fill the request that commits the primary.
		prefix := fmt.Sprintf("c%d/", round)
		keys := numberedKeys(prefix, 2000)
		splitter.expect(t, "", keys[0])
		split := make(chan error, 1)
		var once sync.Once
		hook := func(request *tikvrpc.Request) {
			if request.Type == tikvrpc.CmdCommit {
				once.Do(func() {
					go func() {
						time.Sleep(time.Duration(round) * time.Millisecond)
						_, err := splitter.SplitRegions(ctx, [][]byte{[]byte(prefix + "x")}, false, nil)
						split <- err
					}()
				})
			}
		}
		client.seen.before.Store(&hook)
		check(t, client.begin(t, "v", keys...).Commit(ctx))
		check(t, <-split)
		client.expect(t, "v", keys...)
	}
	// These versions of the client resend such a commit, and so hide the error.
	if count := client.seen.undeterminedCommits.Load(); count > 0 {
		t.Errorf("%d responses left the outcome open", count)
	}
}

func beginPessimistic(t *testing.T, client txnClient) *txnkv.KVTxn {
	txn := client.begin(t, "")
	txn.SetPessimistic(true)
	return txn
}

func fairLocking(t *testing.T) {
	client, key := newTxnClient(t, txnV1), "fair/key"
	waiter := beginPessimistic(t, client)
	info, err := commit(client.begin(t, "first", key))
	check(t, err)

	waiter.StartAggressiveLocking()
	lock := kv.NewLockCtx(waiter.StartTS(), kv.LockAlwaysWait, time.Now())
	lock.InitReturnValues(1)
	check(t, waiter.LockKeys(ctx, lock, []byte(key)))
	if got := lock.Values[key]; got.LockedWithConflictTS != info.CommitTS || string(got.Value) != "first" {
		t.Fatalf("locked with %+v after a commit at %d", got, info.CommitTS)
	}
	if _, err := client.lock(beginPessimistic(t, client), key, kv.LockNoWait); !errors.Is(err, tikverr.ErrLockAcquireFailAndNoWaitSet) {
		t.Fatalf("a second lock of the key: %v", err)
	}
	waiter.RetryAggressiveLocking(ctx)
	_, err = client.lock(waiter, key, kv.LockAlwaysWait)
	check(t, err)
	waiter.DoneAggressiveLocking(ctx)
	check(t, waiter.Set([]byte(key), []byte("second")))
	check(t, waiter.Commit(ctx))
	client.expect(t, "second", key)
}

func deadlock(t *testing.T) {
	// The keys are in different regions.
	client, keys := newTxnClient(t, txnV1), []string{"deadlock", "now deadlock"}
	txns := []*txnkv.KVTxn{beginPessimistic(t, client), beginPessimistic(t, client)}
	for i, txn := range txns {
		_, err := client.lock(txn, keys[i], kv.LockAlwaysWait)
		check(t, err)
	}
	results := make(chan error, len(txns))
	for i, txn := range txns {
		go func() {
			_, err := client.lock(txn, keys[1-i], waitTimeout.Milliseconds())
			results <- errors.Join(err, txn.Rollback())
		}()
	}
	var deadlock *tikverr.ErrDeadlock
	if err := errors.Join(<-results, <-results); !errors.As(err, &deadlock) {
		t.Fatalf("no deadlock was reported: %v", err)
	}
}

func inserts(t *testing.T) {
	client := newTxnClient(t, txnV1)
	insert := func(txn *txnkv.KVTxn, key string) {
		check(t, txn.GetMemBuffer().SetWithFlags([]byte(key), []byte("v"), kv.SetPresumeKeyNotExists))
	}
	for _, protocol := range protocols {
		prefix := "insert/" + protocol
		begin := func() *txnkv.KVTxn {
			txn := client.begin(t, "")
			useProtocol(txn, protocol)
			return txn
		}
		// A key that is inserted and then deleted is only checked.
		txn := begin()
		insert(txn, prefix+"/1")
		insert(txn, prefix+"/2")
		check(t, txn.Delete([]byte(prefix+"/1")))
		check(t, txn.Commit(ctx))

		txn = begin()
		insert(txn, prefix+"/2")
		insert(txn, prefix+"/3")
		if err := txn.Commit(ctx); !tikverr.IsErrKeyExist(err) {
			t.Errorf("%s: a second insert returned %v", protocol, err)
		}
		client.expect(t, "", prefix+"/1")
		client.expect(t, "v", prefix+"/2")
		client.expect(t, "", prefix+"/3")
	}
}

func rangeDeletion(t *testing.T) {
	client, keys := newTxnClient(t, txnV1), numberedKeys("range/", 7)
	check(t, client.begin(t, "v", keys...).Commit(ctx))
	control(t, txnV1.splitRoute(keys[2]))
	client.expect(t, "v", keys...)
	_, err := client.DeleteRange(ctx, []byte(keys[1]), []byte(keys[3]), 2)
	check(t, err)
	check(t, client.UnsafeDestroyRange(ctx, []byte(keys[4]), []byte(keys[6])))
	client.expect(t, "v", keys[0], keys[3], keys[6])
}

func isCommit(request *tikvrpc.Request) bool { return request.Type == tikvrpc.CmdCommit }

func abandonedAsyncCommit(t *testing.T) {
	keys := []string{"async/1", "async/2"}
	control(t, txnV1.splitRoute(keys[1]))
	writer := newTxnClient(t, txnV1)
	writer.stall(t, isCommit)
	txn := writer.begin(t, "v", keys...)
	txn.SetEnableAsyncCommit(true)
	check(t, txn.Commit(ctx))
	reader := newTxnClient(t, txnV1)
	reader.expect(t, "v", keys...)
	// The reader removes the locks in the background, and stops that when it is closed.
	check(t, retry(func() error {
		for _, key := range keys {
			if lock := reader.versions(t, key).GetLock(); lock != nil {
				return fmt.Errorf("%s is still locked: %v", key, lock)
			}
		}
		return nil
	}))
}

// commitOnlyPrimary leaves the secondary locked. The keys must be in different regions.
func commitOnlyPrimary(t *testing.T, s space, primary, secondary string) {
	writer := newTxnClient(t, s)
	// The client learns of the boundary, and so commits the keys in two requests.
	writer.expect(t, "", secondary)
	held := writer.stall(t, func(request *tikvrpc.Request) bool {
		return isCommit(request) && string(request.Commit().Keys[0]) == secondary
	})
	check(t, writer.begin(t, "committed", primary, secondary).Commit(ctx))
	<-held
}

func garbageCollection(t *testing.T) {
	client := newTxnClient(t, txnV1)
	keys := []string{"gc/1 primary", "gc/2 secondary", "gc/3 prewritten", "gc/4 pessimistic"}
	// Each lock is alone in its region.
	_, err := client.SplitRegions(ctx, toBytes(append(keys[1:], "gc0")), false, nil)
	check(t, err)
	commitOnlyPrimary(t, txnV1, keys[0], keys[1])
	dead := newTxnClient(t, txnV1)
	held := dead.stall(t, isCommit)
	go dead.begin(t, "never", keys[2]).Commit(ctx)
	<-held
	_, err = dead.lock(beginPessimistic(t, dead), keys[3], kv.LockAlwaysWait)
	check(t, err)
	old := client.now(t)

	safePoint := client.now(t)
	reached, err := client.GC(ctx, safePoint)
	check(t, err)
	if reached != safePoint {
		t.Errorf("GC to %d returned %d", safePoint, reached)
	}
	for _, key := range keys {
		if lock := client.versions(t, key).GetLock(); lock != nil {
			t.Errorf("%s is still locked: %v", key, lock)
		}
	}
	client.expect(t, "committed", keys[:2]...)
	client.expect(t, "", keys[2:]...)
	check(t, retry(func() error {
		if _, err := getValue(client.GetSnapshot(old), keys[0]); err != nil {
			t.Logf("a read before the safe point: %v", err)
			return nil
		}
		return errors.New("a read before the safe point is served")
	}))

	future := oracle.GoTimeToTS(time.Now().Add(time.Hour))
	if _, err = client.GC(ctx, future); err == nil {
		t.Fatal("a safe point in the future was accepted")
	}
	t.Logf("a safe point in the future: %v", err)
	check(t, client.begin(t, "later", keys...).Commit(ctx))
}

func safeTimestampAdvances(t *testing.T) {
	client, key := newTxnClient(t, txnV1), "safe/key"
	info, err := commit(client.begin(t, "v", key))
	check(t, err)
	check(t, retry(func() error {
		safe := client.GetMinSafeTS(oracle.GlobalTxnScope)
		if safe < info.CommitTS || safe == math.MaxUint64 {
			return fmt.Errorf("the safe timestamp is %d after a commit at %d", safe, info.CommitTS)
		}
		snapshot := client.GetSnapshot(safe)
		snapshot.SetIsStalenessReadOnly(true)
		value, err := getValue(snapshot, key)
		if err == nil && value != "v" {
			t.Fatalf("a stale read at %d found %q", safe, value)
		}
		return err
	}))
}

// Every client polls every store for its safe timestamp, so the cost must not grow with history.
func TestLongSafeTimestampCost(t *testing.T) {
	client := newTxnClient(t, txnV1)
	fastest := func() time.Duration {
		best := waitTimeout
		for range 100 {
			request := tikvrpc.NewRequest(tikvrpc.CmdStoreSafeTS, &kvrpcpb.StoreSafeTSRequest{KeyRange: &kvrpcpb.KeyRange{}})
			began := time.Now()
			_, err := client.GetTiKVClient().SendRequest(ctx, placement[0], request, waitTimeout)
			check(t, err)
			best = min(best, time.Since(began))
		}
		return best
	}
	before := fastest()
	for round := range 50 {
		keys := numberedKeys(fmt.Sprintf("%02d/", round), 2000)
		check(t, client.begin(t, "v", keys...).Commit(ctx))
		client.expect(t, "v", keys[len(keys)-1])
	}
	after := fastest()
	t.Logf("GetStoreSafeTS took %v, and %v after 100,000 keys were committed", before, after)
	if after > 3*before+time.Millisecond {
		t.Fail()
	}
}

func unservedCommand(t *testing.T) {
	client := newTxnClient(t, txnV1)
	err := failsAtOnce(t, client, "Cop", func() error {
		response, err := client.send("a", tikvrpc.NewRequest(tikvrpc.CmdCop, &coprocessor.Request{}))
		// The client has no coprocessor API: its caller reads the response.
		if err == nil && response.Resp.(*coprocessor.Response).OtherError != "" {
			return errors.New(response.Resp.(*coprocessor.Response).OtherError)
		}
		return err
	})
	if !strings.Contains(strings.ToLower(err.Error()), "coprocessor") {
		t.Errorf("the error does not name the command: %v", err)
	}
	client.expect(t, "v", "a")
}

func badInput(t *testing.T) {
	client, tooLong := newTxnClient(t, txnV1), "bad/"+strings.Repeat("k", 8<<10)
	for _, async := range []bool{false, true} {
		txn := client.begin(t, "v", "bad/key", tooLong)
		txn.SetEnableAsyncCommit(async)
		failsAtOnce(t, client, "Prewrite", func() error { return txn.Commit(ctx) })
		client.expect(t, "", "bad/key")
	}
	huge := strings.Repeat("v", 9<<20)
	failsAtOnce(t, client, "Prewrite", func() error { return client.begin(t, huge, "bad/key").Commit(ctx) })
	check(t, client.begin(t, "v", "bad/key").Commit(ctx))

	raw := newRawClient(t, rawV1)
	for _, p := range []pair{{tooLong, "v"}, {"", "v"}, {"bad raw", huge}} {
		err := raw.Put(ctx, []byte(p.key), []byte(p.value))
		if t.Logf("RawPut: %.300v", fmt.Sprint(err)); err == nil {
			t.Errorf("a key of %d bytes with a value of %d was accepted", len(p.key), len(p.value))
		}
	}
	if value, err := raw.Get(ctx, []byte("bad raw")); value != nil || err != nil {
		t.Errorf("found %d bytes, %v", len(value), err)
	}
}

func unknownIDs(t *testing.T) {
	const unknown = 1 << 40
	pd := newRawClient(t, rawV1).GetPDClient()
	// By this text the client knows that a store is gone, and stops retrying.
	if _, err := pd.GetStore(ctx, unknown); err == nil || !strings.Contains(err.Error(), fmt.Sprintf("invalid store ID %d, not found", unknown)) {
		t.Errorf("an unknown store: %v", err)
	}
	if region, err := pd.GetRegionByID(ctx, unknown); err != nil || region != nil && region.Meta != nil {
		t.Errorf("an unknown region: %v, %v", region, err)
	}
}

func splitRegions(t *testing.T, count int, scatter bool) {
	client, keys := newTxnClient(t, txnV1), numberedKeys("split/", count)
	check(t, client.begin(t, "v", keys...).Commit(ctx))
	client.expect(t, "v", keys...)
	ids, err := client.SplitRegions(ctx, toBytes(keys), scatter, nil)
	check(t, err)
	if len(ids) != count {
		t.Errorf("%d keys made %d new regions", count, len(ids))
	}
	for _, id := range ids {
		if scatter {
			check(t, client.WaitScatterRegionFinish(ctx, id, 0))
		}
	}
	for _, key := range keys {
		check(t, retry(func() error {
			region, err := client.GetPDClient().GetRegion(ctx, []byte(key))
			if err == nil && (region == nil || string(region.Meta.GetStartKey()) != key) {
				return fmt.Errorf("%s is in %v", key, region)
			}
			return err
		}))
	}
	client.expect(t, "v", keys...)
}

func timedOutCalls(t *testing.T) {
	// Each request is a gRPC call of its own, and all share a connection.
	configure(t, func(c *config.TiKVClient) { c.MaxBatchSize, c.GrpcConnectionCount = 0, 1 })
	var broken atomic.Pointer[error]
	watch := func(ctx context.Context, method string, request, response any, connection *grpc.ClientConn,
		invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
		err := invoke(ctx, method, request, response, connection, options...)
		if code := status.Code(err); code != codes.OK && code != codes.DeadlineExceeded && code != codes.Canceled {
			broken.Store(&err)
		}
		return err
	}
	client, key := newRawClient(t, rawV1, rawkv.WithGRPCDialOptions(grpc.WithChainUnaryInterceptor(watch))), []byte("pause")
	check(t, client.Put(ctx, key, []byte("v")))

	control(t, "pause")
	patient := make(chan error, 1)
	go func() { patient <- client.Put(ctx, key, []byte("w")) }()
	var hasty sync.WaitGroup
	for range 60 {
		hasty.Go(func() {
			short, cancel := context.WithCancel(ctx)
			time.AfterFunc(200*time.Millisecond, cancel)
			if _, err := client.Get(short, key); err == nil {
				t.Error("a paused cluster responded")
			}
		})
	}
	hasty.Wait()
	control(t, "resume")
	check(t, <-patient)
	if err := broken.Load(); err != nil {
		t.Errorf("the connection broke: %v", *err)
	}
}
