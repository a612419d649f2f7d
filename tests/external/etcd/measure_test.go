package etcd

import (
	"context"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"os"
	"runtime/debug"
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
	speedClients    = 64
	speedKeys       = 10_000
	speedRounds     = 5
	valueBytes      = 256
	watchers        = 1_000
	watchedKeys     = 100
	watchedPutGap   = 5 * time.Millisecond
	clientGCPercent = 1_000
	keyspacePrefix  = `x\xFF\xFF\xFD`
	loadValueKiB    = 16
	loadMemoryMiB   = 2048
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
	t.Logf("%s: µs of processor time for a request: clients %d, nodes %v", c.system, spent[0], spent[1:])
	return rate
}

// watchLatency returns two 99th percentiles of the time to an event, in milliseconds. The first counts
// from the put's response, as etcd's own benchmark does, and the second from when the put was due.
// There are 200 puts a second, and ten of the 1,000 watchers want each.
func watchLatency(t *testing.T, c *cluster) []float64 {
	// A 99th percentile needs more samples than a rate does.
	duration := 3 * *speedTime
	ctx, cancel := context.WithTimeout(t.Context(), duration+maxWait)
	defer cancel()
	rounds := max(1, int(duration/watchedPutGap/watchedKeys))
	key := func(i int) string { return fmt.Sprint("watched/", i%watchedKeys) }
	type arrival struct {
		put int
		at  time.Time
	}
	arrivals := make([][]arrival, watchers)
	var group sync.WaitGroup
	for i := range watchers {
		watch := c.direct[i%members].Watch(ctx, key(i), clientv3.WithCreatedNotify())
		<-watch
		group.Go(func() {
			for response := range watch {
				for _, event := range response.Events {
					arrivals[i] = append(arrivals[i], arrival{int(binary.BigEndian.Uint64(event.Kv.Value)), time.Now()})
				}
				if len(arrivals[i]) == rounds {
					return
				}
			}
		})
	}
	first, due, responded := time.Now(), make([]time.Time, rounds*watchedKeys), make([]time.Time, rounds*watchedKeys)
	for i := range due {
		due[i] = first.Add(time.Duration(i) * watchedPutGap)
		time.Sleep(time.Until(due[i]))
		group.Go(func() {
			if _, err := c.direct[i%members].Put(ctx, key(i), string(binary.BigEndian.AppendUint64(nil, uint64(i)))); err != nil {
				t.Error(err)
			}
			responded[i] = time.Now()
		})
	}
	group.Wait()
	// The medians of the rounds hide a stall, and its time finds it in the nodes' logs.
	slowest := 0
	for i := range due {
		if responded[i].Sub(due[i]) > responded[slowest].Sub(due[slowest]) {
			slowest = i
		}
	}
	t.Logf("%s: the slowest put took %v, from %s", c.system,
		responded[slowest].Sub(due[slowest]).Round(time.Millisecond), due[slowest].UTC().Format("15:04:05.000"))
	all := slices.Concat(arrivals...)
	equal(t, "the events", len(all), watchers*rounds)
	p99 := func(since []time.Time) float64 {
		var latencies []float64
		for _, event := range all {
			latencies = append(latencies, max(0, event.at.Sub(since[event.put]).Seconds()*1_000))
		}
		slices.Sort(latencies)
		return latencies[len(latencies)*99/100]
	}
	return []float64{p99(responded), p99(due)}
}

func keyspaceRegions(t testing.TB, c *cluster) []region {
	regions := slices.DeleteFunc(try(c.regions()).of(t), func(region region) bool {
		return !strings.HasPrefix(region.Start, keyspacePrefix)
	})
	equal(t, "the keyspace has a region", len(regions) > 0, true)
	return regions
}

// splitKeyspace splits etcd's keyspace if it is one region, as its size soon would.
func splitKeyspace(t *testing.T, c *cluster) {
	if regions := keyspaceRegions(t, c); len(regions) == 1 {
		try(c.regionCommand("split", fmt.Sprint(regions[0].ID))).of(t)
	}
}

// Both clusters run throughout, and take turns. It prints the medians of the rounds.
func TestMeasureSpeed(t *testing.T) {
	if *speedTime == 0 {
		t.Skip("give -speed 3s")
	}
	// The clients share the cores. With their small heap they would collect garbage many times a second.
	defer debug.SetGCPercent(debug.SetGCPercent(clientGCPercent))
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
	rate := func(request func(context.Context, *clientv3.Client, string) error) func(*testing.T, *cluster) []float64 {
		return func(t *testing.T, c *cluster) []float64 { return []float64{throughput(t, c, request)} }
	}
	putFigures := []string{"puts/s, 64 clients"}
	watchFigures := []string{"watch p99 in ms, from the response", "watch p99 in ms, with the put"}
	fmt.Printf("%-34s %7s %10s %10s %6s\n", "", "regions", *target, etcd, "ratio")
	// Puts come after the other loads, because their history splits the keyspace in the end.
	for _, load := range []struct {
		name    string
		isSplit bool
		figures []string
		measure func(*testing.T, *cluster) []float64
	}{
		{"gets", false, []string{"linearizable gets/s, 64 clients"}, rate(get)},
		{"watch", false, watchFigures, watchLatency},
		{"puts", false, putFigures, rate(put)},
		{"split-puts", true, putFigures, rate(put)},
		{"split-watch", true, watchFigures, watchLatency},
	} {
		t.Run(load.name, func(t *testing.T) {
			if load.isSplit && *target == esker {
				splitKeyspace(t, clusters[0])
			}
			results := make([][2][]float64, len(load.figures))
			for turn := range 2 * speedRounds {
				for i, result := range load.measure(t, clusters[turn%2]) {
					results[i][turn%2] = append(results[i][turn%2], result)
				}
			}
			regions := 1
			if *target == esker {
				regions = len(keyspaceRegions(t, clusters[0]))
			}
			for i, figure := range load.figures {
				median := func(side int) float64 { return slices.Sorted(slices.Values(results[i][side]))[speedRounds/2] }
				fmt.Printf("%-34s %7d %10.1f %10.1f %6.2f   rounds: %.1f\n", figure, regions, median(0), median(1), median(0)/median(1), results[i])
			}
		})
	}
}

// The data does not compress. It is read back after all nodes were killed, so not from memory.
func TestMeasureLoad(t *testing.T) {
	if *loadMiB == 0 {
		t.Skip("give -load-mib 10240")
	}
	const writers = 64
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
