package clients

import (
	"fmt"
	"math/rand"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

const (
	// Keys of each workload.
	keyCount = 48
	// Steps that every worker completes after a fault, before the next fault.
	stepsPerFault = 5
	// Leaves processor time for the cluster.
	stepInterval = 10 * time.Millisecond
)

func numberedKey(prefix string, number int) string {
	return fmt.Sprintf("%s%04d", prefix, number)
}

// A workload is a set of workers on the keys with one prefix.
type workload struct {
	space  space
	prefix string
	// Each is called repeatedly on its own goroutine. An error fails the test.
	workers []func(*rand.Rand) error
}

// faults lists the routes of control for one run. Every workload's keys are split and merged.
func faults(chance *rand.Rand, workloads []workload) (routes []string) {
	rounds := 3
	if testing.Short() {
		rounds = 1
	}
	numbers := chance.Perm(keyCount - 1)
	split := func() {
		for _, w := range workloads {
			routes = append(routes, w.space.splitRoute(numberedKey(w.prefix, 1+numbers[0])))
		}
		numbers = numbers[1:]
	}
	for round := range rounds {
		split()
		routes = append(routes, "transfer-leaders", []string{"kill-store", "kill-placement-leader"}[round%2])
		split()
		routes = append(routes, "restart")
		for range workloads {
			routes = append(routes, "merge")
		}
		routes = append(routes, "transfer-placement")
	}
	return routes
}

// runUnderFaults runs the workloads at once, and requires progress of all after every fault.
func runUnderFaults(t *testing.T, workloads ...workload) {
	seed := time.Now().UnixNano()
	t.Logf("seed %d", seed)
	chance := rand.New(rand.NewSource(seed))

	var (
		stop     atomic.Bool
		running  sync.WaitGroup
		progress []*atomic.Int64
	)
	defer func() {
		stop.Store(true)
		running.Wait()
	}()
	for _, w := range workloads {
		for _, step := range w.workers {
			steps, own := new(atomic.Int64), rand.New(rand.NewSource(chance.Int63()))
			progress = append(progress, steps)
			running.Go(func() {
				for !stop.Load() {
					if err := step(own); err != nil {
						t.Errorf("%s%s: %v", w.space.keyspace, w.prefix, err)
						return
					}
					steps.Add(1)
					time.Sleep(stepInterval)
				}
			})
		}
	}

	for _, route := range faults(chance, workloads) {
		control(t, route)
		began := time.Now()
		for _, steps := range progress {
			steps.Store(0)
		}
		check(t, retry(func() error {
			for worker, steps := range progress {
				if !t.Failed() && steps.Load() < stepsPerFault {
					return fmt.Errorf("worker %d makes no progress after %s", worker, route)
				}
			}
			return nil
		}))
		if t.Failed() {
			t.Fatalf("stopped after %s", route)
		}
		if took := time.Since(began); took > 5*time.Second {
			t.Logf("the steps after %s took %.0f s", route, took.Seconds())
		}
	}
}
