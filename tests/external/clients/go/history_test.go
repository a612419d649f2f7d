package clients

import (
	"context"
	"maps"
	"math"
	"math/rand"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"github.com/pingcap/kvproto/pkg/errorpb"
	"github.com/pingcap/kvproto/pkg/tikvpb"
	"github.com/tikv/client-go/v2/rawkv"
	"google.golang.org/grpc"
)

const (
	historyPrefix  = "history/"
	historyClients = 4
	// Few, so that the clients meet.
	historyKeys = 3
)

type operationKind int

const (
	getOperation operationKind = iota
	putOperation
	swapOperation
)

// An operation on one register. The empty string stands for a key that does not exist.
type operation struct {
	kind                 operationKind
	key, expected, value string
	// The result of a get or a swap.
	found   string
	swapped bool
	// The write has no result: it may or may not have been applied.
	inDoubt bool
}

var registers = porcupine.NondeterministicModel{
	Partition: func(history []porcupine.Operation) [][]porcupine.Operation {
		byKey := map[string][]porcupine.Operation{}
		for _, entry := range history {
			key := entry.Input.(operation).key
			byKey[key] = append(byKey[key], entry)
		}
		return slices.Collect(maps.Values(byKey))
	},
	Init: func() []any { return []any{""} },
	Step: func(state, input, _ any) []any {
		op := input.(operation)
		writes := op.kind == putOperation || op.kind == swapOperation && state == op.expected
		next := state
		if writes {
			next = op.value
		}
		switch {
		case op.inDoubt:
			return []any{state, next}
		case op.kind == putOperation || op.found == state && op.swapped == writes:
			return []any{next}
		default:
			return nil
		}
	},
}

// A registerHistory records concurrent gets, puts and swaps, to be checked for linearizability.
//
// The client resends a write whose response was lost, so one call may write twice. The history
// therefore watches the client's requests, and has a write in doubt for each such attempt.
type registerHistory struct {
	clients []*rawkv.Client
	began   time.Time

	mutex      sync.Mutex
	operations []porcupine.Operation
	// By written value: the attempts that were sent and not refused.
	attempts map[string]int
	inDoubt  int
}

func newRegisterHistory(t *testing.T) *registerHistory {
	h := &registerHistory{began: time.Now(), attempts: map[string]int{}}
	for range historyClients {
		watch := rawkv.WithGRPCDialOptions(grpc.WithChainStreamInterceptor(h.watchStream), grpc.WithChainUnaryInterceptor(h.watchCall))
		h.clients = append(h.clients, newRawClient(t, rawV1, watch))
	}
	return h
}

func (h *registerHistory) workload() workload {
	w := workload{space: rawV1, prefix: historyPrefix}
	for _, client := range h.clients {
		lastSeen := map[string]string{}
		w.workers = append(w.workers, func(chance *rand.Rand) error {
			key := numberedKey(historyPrefix, chance.Intn(historyKeys)*keyCount/historyKeys)
			op := operation{kind: operationKind(chance.Intn(3)), key: key, expected: lastSeen[key]}
			return retry(func() error {
				op.value = uniqueValue(chance)[:16]
				found, err := h.execute(client, op)
				lastSeen[key] = found
				return err
			})
		})
	}
	return w
}

// execute runs and records an operation, and returns the value that it left.
func (h *registerHistory) execute(client *rawkv.Client, op operation) (string, error) {
	var found, expected []byte
	var err error
	if op.expected != "" {
		expected = []byte(op.expected)
	}
	call := int64(time.Since(h.began))
	switch op.kind {
	case getOperation:
		found, err = client.Get(ctx, []byte(op.key))
	case putOperation:
		err = client.Put(ctx, []byte(op.key), []byte(op.value))
	case swapOperation:
		found, op.swapped, err = client.CompareAndSwap(ctx, []byte(op.key), expected, []byte(op.value))
	}
	end := int64(time.Since(h.began))
	op.found = string(found)

	h.mutex.Lock()
	defer h.mutex.Unlock()
	lost := h.attempts[op.value]
	if err == nil {
		h.operations = append(h.operations, porcupine.Operation{Input: op, Call: call, Return: end})
		lost--
	} else {
		// A write that failed may still be applied later.
		end = math.MaxInt64
	}
	op.inDoubt = true
	for range lost {
		h.operations = append(h.operations, porcupine.Operation{Input: op, Call: call, Return: end})
		h.inDoubt++
	}
	if op.kind == putOperation || op.swapped {
		return op.value, err
	}
	return op.found, err
}

func (h *registerHistory) verify(t *testing.T) {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	if len(h.attempts) == 0 {
		t.Fatal("no write was seen among the client's requests")
	}
	if result := porcupine.CheckOperationsTimeout(registers.ToModel(), h.operations, waitTimeout); result != porcupine.Ok {
		for _, entry := range h.operations {
			t.Logf("%d..%d %+v", entry.Call, entry.Return, entry.Input)
		}
		t.Fatalf("porcupine's result for the history is %s", result)
	}
	t.Logf("%d operations are linearizable; %d writes were in doubt", len(h.operations), h.inDoubt)

	// The check can fail: a last read that returns a key's first value is stale.
	for _, entry := range h.operations {
		if op := entry.Input.(operation); op.kind == putOperation && !op.inDoubt {
			now := int64(time.Since(h.began))
			stale := porcupine.Operation{Input: operation{key: op.key, found: op.value}, Call: now, Return: now}
			if porcupine.CheckOperationsTimeout(registers.ToModel(), append(h.operations, stale), waitTimeout) == porcupine.Ok {
				t.Fatal("a stale read passes the check")
			}
			return
		}
	}
	t.Fatal("no put succeeded")
}

func (h *registerHistory) watchStream(ctx context.Context, description *grpc.StreamDesc, connection *grpc.ClientConn,
	method string, open grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
	stream, err := open(ctx, description, connection, method, options...)
	if err != nil {
		return nil, err
	}
	return &watchedStream{stream, h, map[uint64]string{}}, nil
}

type watchedStream struct {
	grpc.ClientStream
	history *registerHistory
	// Written values by request id, under the history's mutex.
	inFlight map[uint64]string
}

func (s *watchedStream) SendMsg(message any) error {
	if batch, ok := message.(*tikvpb.BatchCommandsRequest); ok {
		// The newest client holds its requests encoded.
		var decoded tikvpb.BatchCommandsRequest
		bytes, err := batch.Marshal()
		if err == nil {
			err = decoded.Unmarshal(bytes)
		}
		if err != nil {
			return err
		}
		s.history.mutex.Lock()
		for i, request := range decoded.Requests {
			if value := request.GetRawPut().GetValue(); value != nil {
				s.inFlight[decoded.RequestIds[i]] = string(value)
				s.history.attempts[string(value)]++
			}
		}
		s.history.mutex.Unlock()
	}
	return s.ClientStream.SendMsg(message)
}

func (s *watchedStream) RecvMsg(message any) error {
	err := s.ClientStream.RecvMsg(message)
	if batch, ok := message.(*tikvpb.BatchCommandsResponse); ok && err == nil {
		s.history.mutex.Lock()
		defer s.history.mutex.Unlock()
		for i, response := range batch.Responses {
			if isRefusal(response.GetRawPut().GetRegionError()) {
				s.history.attempts[s.inFlight[batch.RequestIds[i]]]--
			}
			delete(s.inFlight, batch.RequestIds[i])
		}
	}
	return err
}

// watchCall counts the attempts that are single calls: all swaps, and puts if batching is off.
func (h *registerHistory) watchCall(ctx context.Context, method string, request, response any,
	connection *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
	err := invoke(ctx, method, request, response, connection, options...)
	write, isWrite := request.(interface{ GetValue() []byte })
	if isWrite && !isRefusal(response.(interface{ GetRegionError() *errorpb.Error }).GetRegionError()) {
		h.mutex.Lock()
		defer h.mutex.Unlock()
		h.attempts[string(write.GetValue())]++
	}
	return err
}

// isRefusal reports whether a region error promises that nothing was written.
func isRefusal(e *errorpb.Error) bool {
	return e.GetNotLeader() != nil || e.GetEpochNotMatch() != nil || e.GetRegionNotFound() != nil ||
		e.GetKeyNotInRegion() != nil || e.GetServerIsBusy() != nil || e.GetStaleCommand() != nil
}
