package etcd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/protobuf/proto"
)

const (
	historyPrefix = "h/"
	registers     = 4
	// Every transaction also writes its id here, so that its events show whether it happened.
	markerKey = historyPrefix + "marker"
	lockName  = historyPrefix + "lock"
	// The holder of the lock writes the name of its own key here.
	holderKey = historyPrefix + "holder"
	lastKey   = historyPrefix + "last"
)

// An operation on one register. Each write has an id of its own, which is the value that it writes.
type operation struct {
	kind, key, id string
	// The value that a swap expects.
	expected string
	// The value that was read, or that a write replaced. Empty for none.
	found           string
	isWrite, isLost bool
	revision        int64
	began, ended    int64
}

type history struct {
	operations []operation
	// What each watcher received, by response.
	watches [][]clientv3.WatchResponse
}

func valueOf(pairs ...*mvccpb.KeyValue) string {
	if len(pairs) == 0 {
		return ""
	}
	return string(pairs[0].GetValue())
}

func perform(ctx context.Context, client *clientv3.Client, op *operation) error {
	if op.kind == "get" {
		response, err := client.Get(ctx, op.key)
		if err == nil {
			op.found, op.revision = valueOf(response.Kvs...), response.Header.Revision
		}
		return err
	}
	op.isWrite = true
	if op.kind == "put" {
		response, err := client.Put(ctx, op.key, op.id, clientv3.WithPrevKV())
		if err == nil {
			op.found, op.revision = valueOf(response.PrevKv), response.Header.Revision
		}
		return err
	}
	txn, write := client.Txn(ctx), clientv3.OpDelete(op.key)
	if op.kind == "swap" {
		condition := clientv3.Compare(clientv3.Value(op.key), "=", op.expected)
		if op.expected == "" {
			condition = clientv3.Compare(clientv3.CreateRevision(op.key), "=", 0)
		}
		txn, write = txn.If(condition), clientv3.OpPut(op.key, op.id)
	}
	get := clientv3.OpGet(op.key)
	response, err := txn.Then(get, write, clientv3.OpPut(markerKey, op.id)).Else(get).Commit()
	if err == nil {
		op.found = valueOf(response.Responses[0].GetResponseRange().Kvs...)
		op.isWrite, op.revision = response.Succeeded, response.Header.Revision
	}
	return err
}

func useRegisters(ctx context.Context, client *clientv3.Client, name int, random *rand.Rand, start time.Time) (done []operation) {
	seen := map[string]string{}
	for step := 0; ctx.Err() == nil; step++ {
		op := operation{
			kind: []string{"get", "get", "get", "put", "put", "swap", "swap", "delete"}[random.IntN(8)],
			key:  fmt.Sprint(historyPrefix, random.IntN(registers)),
			id:   fmt.Sprintf("%d.%d", name, step),
		}
		op.expected, op.began = seen[op.key], int64(time.Since(start))
		attempt, cancel := context.WithTimeout(ctx, time.Second)
		op.isLost = perform(attempt, client, &op) != nil
		cancel()
		op.ended, seen[op.key] = int64(time.Since(start)), op.found
		if op.isLost {
			op.ended = math.MaxInt64
			client.ActiveConnection().ResetConnectBackoff()
			time.Sleep(50 * time.Millisecond)
		}
		done = append(done, op)
		time.Sleep(time.Duration(random.IntN(10_000)) * time.Microsecond)
	}
	return done
}

// useLock takes the lock and writes under its fence, again and again.
func useLock(ctx context.Context, client *clientv3.Client) {
	for ; ctx.Err() == nil; time.Sleep(50 * time.Millisecond) {
		attempt, cancel := context.WithTimeout(ctx, 5*time.Second)
		if session, err := concurrency.NewSession(client, concurrency.WithTTL(2), concurrency.WithContext(attempt)); err == nil {
			mutex := concurrency.NewMutex(session, lockName)
			if mutex.Lock(attempt) == nil {
				for range 2 {
					_, _ = client.Txn(attempt).If(mutex.IsOwner()).Then(clientv3.OpPut(holderKey, mutex.Key())).Commit()
				}
				_ = mutex.Unlock(attempt)
			}
			_ = session.Close()
		}
		cancel()
	}
}

// follow collects a watch up to the last key. The client resumes it by itself, from what events and
// progress notices have told it.
func follow(ctx context.Context, client *clientv3.Client, from int64) (responses []clientv3.WatchResponse, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	watch := client.Watch(ctx, historyPrefix, clientv3.WithPrefix(), clientv3.WithRev(from), clientv3.WithPrevKV())
	go func() {
		for ; ctx.Err() == nil; time.Sleep(100 * time.Millisecond) {
			_ = client.RequestProgress(ctx)
		}
	}()
	for response := range watch {
		if err := response.Err(); err != nil {
			return nil, err
		}
		responses = append(responses, response)
		if slices.ContainsFunc(response.Events, func(e *clientv3.Event) bool { return string(e.Kv.Key) == lastKey }) {
			return responses, nil
		}
	}
	return nil, fmt.Errorf("a watch ended after %d responses, before the last write", len(responses))
}

// injectFault does one kind of harm and mends it.
func injectFault(t *testing.T, c *cluster, kind int, random *rand.Rand) {
	node := c.leader()
	if kind%5 >= 3 {
		node = (node + 1 + random.IntN(members-1)) % members
	}
	other, pause := (node+1)%members, time.Duration(random.IntN(1_500))*time.Millisecond
	switch kind % 5 {
	case 0, 3:
		t.Logf("node %d is isolated", node)
		c.network.isolate(node)
		time.Sleep(2 * time.Second)
		c.await(other)
		time.Sleep(pause)
		if c.network.isolate(nobody) == 0 {
			t.Fatal("the partition delayed nothing")
		}
	case 1, 4:
		t.Logf("node %d is killed", node)
		c.nodes[node].kill()
		c.await(other)
		time.Sleep(pause)
		c.nodes[node].start()
	case 2:
		t.Log("all nodes are killed")
		c.restart(0, 1, 2)
	}
	c.awaitAll()
	time.Sleep(time.Second)
}

func record(t *testing.T, seed uint64) (h history) {
	c := startCluster(t, clusterOptions{hasProxies: true})
	from := try(c.direct[0].Put(bounded(t), "before", "")).of(t).Header.Revision + 1
	// One client of each node, which stays with it in a partition, and one that changes nodes.
	clients := append(slices.Clone(c.direct), c.client())
	watching, stopWatching := context.WithCancel(t.Context())
	defer stopWatching()
	h.watches = make([][]clientv3.WatchResponse, len(clients)+1)
	var watchers []<-chan error
	watch := func(i int, client *clientv3.Client) {
		watchers = append(watchers, inBackground(func() (err error) {
			h.watches[i], err = follow(watching, client, from)
			return err
		}))
	}
	working, stopWorking := context.WithCancel(t.Context())
	defer stopWorking()
	var workers sync.WaitGroup
	operations, start := make([][]operation, 2*len(clients)), time.Now()
	for i := range operations {
		client := clients[i%len(clients)]
		workers.Go(func() {
			operations[i] = useRegisters(working, client, i, rand.New(rand.NewPCG(seed, uint64(i))), start)
		})
		if i < len(clients) {
			workers.Go(func() { useLock(working, client) })
			watch(i, client)
		}
	}
	time.Sleep(time.Second)
	random := rand.New(rand.NewPCG(seed, math.MaxUint64))
	faults := random.Perm(size(0, 2, 10))
	for i, kind := range faults {
		if i == len(faults)/2 {
			c.splitTables()
		}
		injectFault(t, c, kind, random)
	}
	eventually(t, "enough writes, also on a slow machine", func(ctx context.Context) error {
		isEnough := func(key string, version int) clientv3.Cmp {
			return clientv3.Compare(clientv3.Version(key), ">", version)
		}
		response, err := c.direct[0].Txn(ctx).If(isEnough(holderKey, 10), isEnough(markerKey, 100)).Commit()
		if err == nil && !response.Succeeded {
			return errors.New("the clients make no progress")
		}
		return err
	})
	stopWorking()
	workers.Wait()
	eventually(t, "the last write", func(ctx context.Context) error { return try(c.direct[0].Put(ctx, lastKey, "")).err })
	// This one reads it all from the history.
	watch(len(clients), c.client())
	defer time.AfterFunc(maxWait, stopWatching).Stop()
	for _, ended := range watchers {
		must(t, <-ended)
	}
	h.operations = slices.Concat(operations...)
	return h
}

// eventsOf checks the order of one watch, and returns its events up to the last key.
func eventsOf(responses []clientv3.WatchResponse) (events []*clientv3.Event, err error) {
	// Everything up to this revision has been delivered, by the server's word.
	complete := int64(0)
	for _, response := range responses {
		// etcd#15220: no progress notice overtakes events. etcd#15271: no watch goes back.
		revision := complete + 1
		for _, event := range response.Events {
			if event.Kv.ModRevision < revision {
				return nil, fmt.Errorf("repeated, late or divided: %v comes after revision %d", event, max(complete, revision))
			}
			revision, events = event.Kv.ModRevision, append(events, event)
			if string(event.Kv.Key) == lastKey {
				return events, nil
			}
		}
		if len(response.Events) == 0 {
			revision = response.Header.Revision
		}
		complete = max(complete, revision)
	}
	return events, nil
}

// replay checks that each event follows from the one before it, and that only the oldest key of
// the lock passed its fence. It returns the revision of each write's id, and the fenced writes.
func replay(events []*clientv3.Event) (revisions map[string]int64, fenced int, err error) {
	state, revisions := map[string]*mvccpb.KeyValue{}, map[string]int64{}
	for _, event := range events {
		key, pair := string(event.Kv.Key), event.Kv
		if !proto.Equal(event.PrevKv, state[key]) {
			return nil, 0, fmt.Errorf("an event is lost between %v and %v", state[key], event)
		}
		if event.Type == clientv3.EventTypeDelete {
			delete(state, key)
			continue
		}
		if pair.Version != state[key].GetVersion()+1 || pair.CreateRevision != cmp.Or(state[key].GetCreateRevision(), pair.ModRevision) {
			return nil, 0, fmt.Errorf("%v does not follow from %v", pair, state[key])
		}
		state[key] = pair
		switch id := string(pair.Value); {
		case key == holderKey:
			fenced++
			for name, other := range state {
				if strings.HasPrefix(name, lockName) && other.CreateRevision < state[id].GetCreateRevision() || state[id] == nil {
					return nil, 0, fmt.Errorf("%s wrote as the lock's holder at %d, beside %s", id, pair.ModRevision, name)
				}
			}
		case id != "" && cmp.Or(revisions[id], pair.ModRevision) != pair.ModRevision:
			return nil, 0, fmt.Errorf("the write %s happened at %d and at %d", id, revisions[id], pair.ModRevision)
		default:
			revisions[id] = pair.ModRevision
		}
	}
	return revisions, fenced, nil
}

var registerModel = porcupine.Model{
	Init: func() any { return "" },
	Partition: func(history []porcupine.Operation) [][]porcupine.Operation {
		parts := make([][]porcupine.Operation, registers)
		for _, op := range history {
			index := op.Input.(operation).key[len(historyPrefix)] - '0'
			parts[index] = append(parts[index], op)
		}
		return parts
	},
	Step: func(state, input, _ any) (bool, any) {
		op := input.(operation)
		isValid := op.isLost || op.found == state
		if op.kind == "swap" {
			isValid = isValid && op.isWrite == (op.expected == state)
		}
		switch {
		case !op.isWrite:
			return isValid, state
		case op.kind == "delete":
			return isValid, ""
		}
		return isValid, op.id
	},
}

// checkRevisions checks that revisions follow real time, and that no two writes share one.
func checkRevisions(operations []operation) error {
	operations = slices.Clone(operations)
	rank := func(op operation) int64 {
		if op.isWrite {
			return 2 * op.revision
		}
		return 2*op.revision + 1
	}
	slices.SortFunc(operations, func(a, b operation) int { return cmp.Or(cmp.Compare(rank(a), rank(b)), cmp.Compare(a.began, b.began)) })
	var latest operation
	for i, op := range operations {
		if op.ended < latest.began {
			return fmt.Errorf("revisions go back in time, from %+v to %+v", op, latest)
		}
		if i > 0 && op.isWrite && rank(op) == rank(operations[i-1]) {
			return fmt.Errorf("%+v and %+v share a revision", op, operations[i-1])
		}
		if op.began > latest.began {
			latest = op
		}
	}
	return nil
}

func check(h history) (summary string, err error) {
	var events []*clientv3.Event
	for i, responses := range h.watches {
		own, err := eventsOf(responses)
		if err != nil {
			return "", fmt.Errorf("watcher %d: %w", i, err)
		}
		if _, _, err := replay(own); err != nil {
			return "", fmt.Errorf("watcher %d: %w", i, err)
		}
		if i > 0 && !slices.EqualFunc(own, events, func(a, b *clientv3.Event) bool { return proto.Equal(a, b) }) {
			return "", fmt.Errorf("watcher %d has other events than watcher %d", i, i-1)
		}
		events = own
	}
	revisions, fenced, _ := replay(events)
	var happened []operation
	var timeline []porcupine.Operation
	lost := 0
	for _, op := range h.operations {
		revision, hasEvent := revisions[op.id]
		if op.isLost {
			// The events say whether it happened.
			lost, op.revision = lost+1, revision
			if !hasEvent {
				continue
			}
		} else if hasEvent != op.isWrite || (hasEvent && revision != op.revision) {
			return "", fmt.Errorf("%+v has its event at revision %d", op, revision)
		}
		happened = append(happened, op)
		timeline = append(timeline, porcupine.Operation{Input: op, Call: op.began, Return: op.ended})
	}
	if verdict := porcupine.CheckOperationsTimeout(registerModel, timeline, maxWait); verdict != porcupine.Ok {
		return "", fmt.Errorf("linearizability: %s", verdict)
	}
	if err := checkRevisions(happened); err != nil {
		return "", err
	}
	summary = fmt.Sprintf("%d operations, %d without a response; %d events; %d writes under the lock", len(h.operations), lost, len(events), fenced)
	if lost == 0 {
		return "", fmt.Errorf("the faults reached no client: %s", summary)
	}
	return summary, nil
}

// corruptions are faults that check must find, each made in a copy of a good history.
var corruptions = map[string]func(*history){
	"a stale read": func(h *history) {
		stale := slices.IndexFunc(h.operations, func(op operation) bool { return op.kind == "get" && op.found != "" })
		late := h.operations[stale]
		late.began, late.ended, late.revision = math.MaxInt64-2, math.MaxInt64-1, futureRevision/2-1
		h.operations = append(h.operations, late)
	},
	"a revision from the past": func(h *history) {
		for i := len(h.operations) - 1; ; i-- {
			if op := &h.operations[i]; op.kind == "get" && !op.isLost {
				op.revision = 1
				return
			}
		}
	},
	"a lost event": func(h *history) {
		for i := range h.watches {
			at := firstEvents(h.watches[i])
			h.watches[i][at].Events = h.watches[i][at].Events[1:]
		}
	},
	"a repeated event": func(h *history) {
		at := firstEvents(h.watches[0])
		h.watches[0] = slices.Insert(h.watches[0], at, h.watches[0][at])
	},
	"a write under another's lock": func(h *history) {
		for _, responses := range h.watches {
			last := &responses[len(responses)-1]
			end := slices.IndexFunc(last.Events, func(e *clientv3.Event) bool { return string(e.Kv.Key) == lastKey })
			revision := last.Events[end].Kv.ModRevision
			put := func(key, value string) *clientv3.Event {
				return &clientv3.Event{Kv: &mvccpb.KeyValue{Key: []byte(key), Value: []byte(value), Version: 1, CreateRevision: revision, ModRevision: revision}}
			}
			write := put(holderKey, lockName+"/second")
			all, _ := eventsOf(responses)
			for _, event := range all {
				if string(event.Kv.Key) == holderKey {
					write.PrevKv, write.Kv.Version, write.Kv.CreateRevision = event.Kv, event.Kv.Version+1, event.Kv.CreateRevision
				}
			}
			last.Events = slices.Insert(slices.Clone(last.Events), end, write)
		}
	},
}

func firstEvents(responses []clientv3.WatchResponse) int {
	return slices.IndexFunc(responses, func(r clientv3.WatchResponse) bool { return len(r.Events) > 0 })
}

func TestHistoriesUnderKillsAndPartitions(t *testing.T) {
	for seed := *firstSeed; seed < *firstSeed+uint64(size(*seeds, 1, 3)); seed++ {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			h := record(t, seed)
			t.Log(try(check(h)).of(t))
			for name, corrupt := range corruptions {
				bad := history{operations: slices.Clone(h.operations)}
				for _, responses := range h.watches {
					bad.watches = append(bad.watches, slices.Clone(responses))
				}
				if corrupt(&bad); try(check(bad)).err == nil {
					t.Errorf("the checks miss %s", name)
				}
			}
		})
	}
}
