package etcd

import (
	"context"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	speedClients  = 64
	speedKeys     = 10_000
	speedRounds   = 3
	valueBytes    = 256
	watchers      = 1_000
	watchedKeys   = 100
	watchedPutGap = 5 * time.Millisecond
	loadValueKiB  = 16
	loadMemoryMiB = 2048
)

func randomValue(seed uint64, length int) []byte {
	value := make([]byte, length)
	var key [32]byte
	binary.BigEndian.PutUint64(key[:], seed)
	_, _ = rand.NewChaCha8(key).Read(value)
	return value
}

// cpuMicroseconds is the processor time so far of this process, and then of each node.
func cpuMicroseconds(t *testing.T, c *cluster) (times []int) {
	pids := []int64{int64(os.Getpid())}
	for _, node := range c.nodes {
		pids = append(pids, node.pid.Load())
	}
	for _, pid := range pids {
		// The times in user and in kernel mode, in hundredths of a second.
		fields := strings.Fields(string(try(os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))).of(t)))
		times = append(times, 10_000*(try(strconv.Atoi(fields[13])).of(t)+try(strconv.Atoi(fields[14])).of(t)))
	}
	return times
}

// throughput is the requests a second of 64 clients, which are spread over the nodes.
func throughput(t *testing.T, c *cluster, request func(context.Context, *clientv3.Client, string) error) float64 {
	var done atomic.Int64
	before, began := cpuMicroseconds(t, c), time.Now()
	inParallel(t, speedClients, func(i int) (err error) {
		for err == nil && time.Since(began) < *speedTime {
			err = request(t.Context(), c.direct[i%members], fmt.Sprint("speed/", rand.IntN(speedKeys)))
			done.Add(1)
		}
		return err
	})
	rate, spent := float64(done.Load())/time.Since(began).Seconds(), cpuMicroseconds(t, c)
	for i := range spent {
		spent[i] = (spent[i] - before[i]) / int(done.Load())
	}
	// On a small machine the clients take much of the time, which brings every ratio closer to 1.
	t.Logf("%s: µs of processor time for a request: clients %d, nodes %v", filepath.Base(c.nodes[0].argv[0]), spent[0], spent[1:])
	return rate
}

// watchLatency is the 99th percentile, in milliseconds, from the moment at which a put is due to
// its event. There are 200 puts a second, and ten of the 1,000 watchers want each.
func watchLatency(t *testing.T, c *cluster) float64 {
	ctx, cancel := context.WithTimeout(t.Context(), *speedTime+maxWait)
	defer cancel()
	rounds := max(1, int(*speedTime/watchedPutGap/watchedKeys))
	key := func(i int) string { return fmt.Sprint("watched/", i%watchedKeys) }
	epoch, latencies := time.Now(), make([][]time.Duration, watchers)
	var group sync.WaitGroup
	for i := range watchers {
		watch := c.direct[i%members].Watch(ctx, key(i), clientv3.WithCreatedNotify())
		<-watch
		group.Go(func() {
			for response := range watch {
				for _, event := range response.Events {
					due := time.Duration(binary.BigEndian.Uint64(event.Kv.Value))
					latencies[i] = append(latencies[i], time.Since(epoch)-due)
				}
				if len(latencies[i]) == rounds {
					return
				}
			}
		})
	}
	first := time.Since(epoch)
	for i := range rounds * watchedKeys {
		due := first + time.Duration(i)*watchedPutGap
		time.Sleep(due - time.Since(epoch))
		group.Go(func() {
			if _, err := c.direct[i%members].Put(ctx, key(i), string(binary.BigEndian.AppendUint64(nil, uint64(due)))); err != nil {
				t.Error(err)
			}
		})
	}
	group.Wait()
	all := slices.Sorted(slices.Values(slices.Concat(latencies...)))
	equal(t, "the events", len(all), watchers*rounds)
	return all[len(all)*99/100].Seconds() * 1_000
}

// Both clusters run throughout, and take turns. It prints the medians of three rounds.
func TestMeasureSpeed(t *testing.T) {
	if *speedTime == 0 {
		t.Skip("give -speed 3s")
	}
	value := string(randomValue(0, valueBytes))
	clusters := []*cluster{startCluster(t, clusterOptions{}), startCluster(t, clusterOptions{system: etcd})}
	for _, c := range clusters {
		inParallel(t, speedClients, func(i int) (err error) {
			for ; i < speedKeys && err == nil; i += speedClients {
				_, err = c.direct[i%members].Put(t.Context(), fmt.Sprint("speed/", i), value)
			}
			return err
		})
	}
	put := func(ctx context.Context, client *clientv3.Client, key string) error {
		return try(client.Put(ctx, key, value)).err
	}
	get := func(ctx context.Context, client *clientv3.Client, key string) error {
		return try(client.Get(ctx, key)).err
	}
	fmt.Printf("%-34s %10s %10s %6s\n", "", *target, etcd, "ratio")
	for _, figure := range []struct {
		name    string
		measure func(*cluster) float64
	}{
		{"puts/s, 64 clients", func(c *cluster) float64 { return throughput(t, c, put) }},
		{"linearizable gets/s, 64 clients", func(c *cluster) float64 { return throughput(t, c, get) }},
		{"watch p99 in ms, 1,000 watchers", func(c *cluster) float64 { return watchLatency(t, c) }},
	} {
		var results [2][]float64
		for turn := range 2 * speedRounds {
			results[turn%2] = append(results[turn%2], figure.measure(clusters[turn%2]))
		}
		median := func(side int) float64 { return slices.Sorted(slices.Values(results[side]))[speedRounds/2] }
		fmt.Printf("%-34s %10.1f %10.1f %6.2f   rounds: %.1f\n", figure.name, median(0), median(1), median(0)/median(1), results)
	}
}

// The data does not compress. It is read back after all nodes were killed, so not from memory.
func TestMeasureLoad(t *testing.T) {
	if *loadMiB == 0 {
		t.Skip("give -load-mib 10240")
	}
	const writers = 16
	c := startCluster(t, clusterOptions{})
	count := *loadMiB << 10 / loadValueKiB
	key := func(i int) string { return fmt.Sprintf("load/%016x", uint64(i)*0x9E3779B97F4A7C15) }
	checkMemory := func(after string) {
		for i, node := range c.nodes {
			peak := node.peakMiB()
			fmt.Printf("node %d has had %d MiB after %s\n", i, peak, after)
			if peak > loadMemoryMiB {
				t.Errorf("that is above %d MiB", loadMemoryMiB)
			}
		}
	}
	began := time.Now()
	inParallel(t, writers, func(i int) (err error) {
		for ; i < count && err == nil; i += writers {
			_, err = c.direct[i%members].Put(t.Context(), key(i), string(randomValue(uint64(i), loadValueKiB<<10)))
		}
		return err
	})
	fmt.Printf("%d MiB in %d keys were written at %.1f MiB/s\n", *loadMiB, count, float64(*loadMiB)/time.Since(began).Seconds())
	checkMemory("writing")
	c.restart(0, 1, 2)
	counted := try(c.direct[0].Get(t.Context(), "load/", clientv3.WithPrefix(), clientv3.WithCountOnly())).of(t)
	equal(t, "the keys", counted.Count, int64(count))
	for range 1_000 {
		i := rand.IntN(count)
		found := valueOf(try(c.direct[i%members].Get(t.Context(), key(i))).of(t).Kvs...)
		equal(t, "the value of "+key(i), found == string(randomValue(uint64(i), loadValueKiB<<10)), true)
	}
	checkMemory("reading")
}
