package clients

import (
	"context"
	"encoding/json"
	"sync/atomic"
	"testing"
	"time"

	"github.com/tikv/client-go/v2/tikv"
	"github.com/tikv/client-go/v2/tikvrpc"
	"github.com/tikv/client-go/v2/txnkv"
)

// A txnClient is the published client, with a view of the requests that it sends to stores.
type txnClient struct {
	*txnkv.Client
	seen *observer
}

type observer struct {
	tikv.Client
	// Called before a request is sent; it may block.
	before atomic.Pointer[func(*tikvrpc.Request)]
	// Reads that were served as replica reads and as stale reads.
	replicaReads, staleReads atomic.Int64
	// Requests that went to a former leader or region, or met a busy store.
	redirects atomic.Int64
	// Commits that got any other region error, which leaves their outcome open.
	undeterminedCommits atomic.Int64
}

func (o *observer) SendRequest(ctx context.Context, address string, request *tikvrpc.Request, timeout time.Duration) (*tikvrpc.Response, error) {
	if before := o.before.Load(); before != nil {
		(*before)(request)
	}
	isStale, isReplica := request.StaleRead, request.ReplicaRead
	response, err := o.Client.SendRequest(ctx, address, request, timeout)
	if err != nil {
		return response, err
	}
	switch regionError, _ := response.GetRegionError(); {
	case isRefusal(regionError):
		o.redirects.Add(1)
	case regionError != nil:
		if isCommit(request) {
			o.undeterminedCommits.Add(1)
		}
	case isStale:
		o.staleReads.Add(1)
	case isReplica:
		o.replicaReads.Add(1)
	}
	return response, nil
}

func newTxnClient(t *testing.T, s space) txnClient {
	t.Helper()
	client, err := connectTxn(s)
	check(t, err)
	t.Cleanup(func() { client.Close() })
	o := &observer{Client: client.GetTiKVClient()}
	client.SetTiKVClient(o)
	return txnClient{client, o}
}

// stall holds back the matching requests until the test ends, as if the client had died. The
// returned channel is ready once a request is held.
func (c txnClient) stall(t *testing.T, matches func(*tikvrpc.Request) bool) <-chan struct{} {
	held, released := make(chan struct{}, 1), make(chan struct{})
	t.Cleanup(func() { close(released) })
	hold := func(request *tikvrpc.Request) {
		if matches(request) {
			select {
			case held <- struct{}{}:
			default:
			}
			<-released
		}
	}
	c.seen.before.Store(&hold)
	return held
}

func (c txnClient) now(t *testing.T) uint64 {
	t.Helper()
	timestamp, err := c.GetTimestamp(ctx)
	check(t, err)
	return timestamp
}

// begin starts a transaction that sets the keys to the value.
func (c txnClient) begin(t *testing.T, value string, keys ...string) *txnkv.KVTxn {
	t.Helper()
	txn, err := c.Begin()
	check(t, err)
	for _, key := range keys {
		check(t, txn.Set([]byte(key), []byte(value)))
	}
	return txn
}

// send sends one request to the leader of a key's region.
func (c txnClient) send(key string, request *tikvrpc.Request) (*tikvrpc.Response, error) {
	backoff := tikv.NewBackoffer(ctx, 20_000)
	location, err := c.GetRegionCache().LocateKey(backoff, []byte(key))
	if err != nil {
		return nil, err
	}
	return c.SendReq(backoff, request, location.Region, waitTimeout)
}

// commitInfo is what the client reports of a commit.
type commitInfo struct {
	CommitTS uint64 `json:"commit_ts"`
	Protocol string `json:"txn_commit_mode"`
}

func commit(txn *txnkv.KVTxn) (info commitInfo, err error) {
	var text string
	txn.SetCommitCallback(func(report string, _ error) { text = report })
	if err = txn.Commit(ctx); err == nil {
		err = json.Unmarshal([]byte(text), &info)
	}
	return info, err
}

// scanSnapshot reads [lower, upper). An empty bound is no bound.
func scanSnapshot(snapshot *txnkv.KVSnapshot, lower, upper string, reverse bool) (pairs []pair, err error) {
	var iterator tikv.Iterator
	if reverse {
		iterator, err = iterReverse(snapshot, []byte(upper), []byte(lower))
	} else {
		iterator, err = snapshot.Iter([]byte(lower), []byte(upper))
	}
	if err != nil {
		return nil, err
	}
	defer iterator.Close()
	for ; err == nil && iterator.Valid(); err = iterator.Next() {
		key := string(iterator.Key())
		if reverse && !hasReverseLowerBound && key < lower {
			break
		}
		pairs = append(pairs, pair{key, string(iterator.Value())})
	}
	return pairs, err
}

// expect requires that the keys, which are in order, have the value and are all in their range.
func (c txnClient) expect(t *testing.T, value string, keys ...string) {
	t.Helper()
	var expected []pair
	for _, key := range keys {
		if value != "" {
			expected = append(expected, pair{key, value})
		}
	}
	found, err := scanSnapshot(c.GetSnapshot(c.now(t)), keys[0], keys[len(keys)-1]+"\x00", false)
	check(t, err)
	check(t, compare("scan", found, expected))
}
