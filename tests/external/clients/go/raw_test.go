package clients

import (
	"fmt"
	"hash/crc64"
	"math/rand"
	"testing"

	"github.com/tikv/client-go/v2/config"
	"github.com/tikv/client-go/v2/rawkv"
)

const ttlSeconds = 100_000

func TestRawKeysUnderFaults(t *testing.T) {
	if !redialsBatchStreams {
		configure(t, func(c *config.TiKVClient) { c.MaxBatchSize = 0 })
	}
	models := []*rawModel{newRawModel(t, rawV1), newRawModel(t, rawV2(t))}
	history := newRegisterHistory(t)
	runUnderFaults(t, models[0].workload(), models[1].workload(), history.workload())

	for _, m := range models {
		check(t, m.scan(m.prefix, numberedKey(m.prefix, keyCount), keyCount, false))
	}
	history.verify(t)
}

// A rawModel is the only client of its keys, so it knows the result of every read.
type rawModel struct {
	space  space
	prefix string
	client *rawkv.Client
	model  model
}

func newRawModel(t *testing.T, s space) *rawModel {
	return &rawModel{s, "model/", newRawClient(t, s), model{}}
}

func (m *rawModel) workload() workload {
	return workload{m.space, m.prefix, []func(*rand.Rand) error{m.step}}
}

func (m *rawModel) step(chance *rand.Rand) error {
	if err := m.write(chance); err != nil {
		return err
	}
	bounds := randomKeys(chance, m.prefix, 2)
	switch chance.Intn(4) {
	case 0:
		return m.get(randomKeys(chance, m.prefix, 10))
	case 1:
		return m.checksum(bounds[0], bounds[1])
	default:
		return m.scan(bounds[0], bounds[1], 1+chance.Intn(keyCount/2), chance.Intn(2) == 0)
	}
}

func (m *rawModel) write(chance *rand.Rand) error {
	keys := randomKeys(chance, m.prefix, 6)
	key, value := keys[chance.Intn(len(keys))], uniqueValue(chance)
	switch chance.Intn(8) {
	case 0:
		m.model[key] = ""
		return retry(func() error { return m.client.Put(ctx, []byte(key), nil) })
	case 1:
		m.model[key] = value
		return m.putWithTTL(key, value)
	case 2:
		delete(m.model, key)
		return retry(func() error { return m.client.Delete(ctx, []byte(key)) })
	case 3:
		for _, key := range keys {
			delete(m.model, key)
		}
		return retry(func() error { return m.client.BatchDelete(ctx, toBytes(keys)) })
	case 4:
		for _, pair := range m.model.scan(keys[2], keys[3], false) {
			delete(m.model, pair.key)
		}
		return retry(func() error { return m.client.DeleteRange(ctx, []byte(keys[2]), []byte(keys[3])) })
	case 5:
		return m.swap(key, value)
	default:
		var values []string
		for _, key := range keys {
			m.model[key] = uniqueValue(chance)
			values = append(values, m.model[key])
		}
		return retry(func() error { return m.client.BatchPut(ctx, toBytes(keys), toBytes(values)) })
	}
}

func (m *rawModel) putWithTTL(key, value string) error {
	var left *uint64
	err := retry(func() (err error) {
		if err = m.client.PutWithTTL(ctx, []byte(key), []byte(value), ttlSeconds); err == nil {
			left, err = m.client.GetKeyTTL(ctx, []byte(key))
		}
		return err
	})
	if err == nil && (left == nil || *left > ttlSeconds+1 || *left < ttlSeconds-uint64(waitTimeout.Seconds())) {
		return fmt.Errorf("%s has a wrong TTL", key)
	}
	return err
}

func (m *rawModel) swap(key, value string) error {
	var expected, previous []byte
	if old, exists := m.model[key]; exists {
		expected = []byte(old)
	}
	var swapped bool
	err := retry(func() (err error) {
		previous, swapped, err = m.client.CompareAndSwap(ctx, []byte(key), expected, []byte(value))
		return err
	})
	// The client resends a swap whose response was lost, and then meets its own value.
	if err == nil && !swapped && string(previous) != value {
		return fmt.Errorf("a swap of %s found %q, expected %q", key, previous, expected)
	}
	m.model[key] = value
	return err
}

func (m *rawModel) get(keys []string) error {
	var values [][]byte
	if err := retry(func() (err error) {
		values, err = m.client.BatchGet(ctx, toBytes(keys))
		return err
	}); err != nil {
		return err
	}
	var found []pair
	for i, value := range values {
		if value != nil {
			found = append(found, pair{keys[i], string(value)})
		}
	}
	return compare("batch get", found, m.model.get(keys))
}

func (m *rawModel) scan(lower, upper string, limit int, reverse bool) error {
	var keys, values [][]byte
	if err := retry(func() (err error) {
		if reverse {
			keys, values, err = m.client.ReverseScan(ctx, []byte(upper), []byte(lower), limit)
		} else {
			keys, values, err = m.client.Scan(ctx, []byte(lower), []byte(upper), limit)
		}
		return err
	}); err != nil {
		return err
	}
	var found []pair
	for i := range keys {
		found = append(found, pair{string(keys[i]), string(values[i])})
	}
	expected := m.model.scan(lower, upper, reverse)
	what := fmt.Sprintf("scan of [%s, %s), limit %d, reverse %t", lower, upper, limit, reverse)
	return compare(what, found, expected[:min(limit, len(expected))])
}

func (m *rawModel) checksum(lower, upper string) error {
	var found, expected rawkv.RawChecksum
	for _, pair := range m.model.scan(lower, upper, false) {
		bytes := []byte(m.space.prefix + pair.key + pair.value)
		expected.Crc64Xor ^= crc64.Checksum(bytes, crc64.MakeTable(crc64.ECMA))
		expected.TotalKvs++
		expected.TotalBytes += uint64(len(bytes))
	}
	err := retry(func() (err error) {
		found, err = m.client.Checksum(ctx, []byte(lower), []byte(upper))
		return err
	})
	if err == nil && found != expected {
		return fmt.Errorf("checksum of [%s, %s): found %v, expected %v", lower, upper, found, expected)
	}
	return err
}

// gzipIsServed covers both ways in which the client sends: in BatchCommands, and as single calls.
func gzipIsServed(t *testing.T) {
	for _, batchSize := range []uint{128, 0} {
		t.Run(fmt.Sprintf("MaxBatchSize=%d", batchSize), func(t *testing.T) {
			configure(t, func(c *config.TiKVClient) { c.GrpcCompressionType, c.MaxBatchSize = "gzip", batchSize })
			m := newRawModel(t, rawV1)
			m.prefix = fmt.Sprintf("gzip%d/", batchSize)
			// Without a retry, so that a refusal shows at once.
			check(t, m.client.Delete(ctx, []byte(m.prefix)))
			chance := rand.New(rand.NewSource(1))
			for range 30 {
				check(t, m.step(chance))
			}
		})
	}
}
