// A node of hashicorp/raft that counts commands. The class Programs, in _programs.py, describes its input and output.
//
// It keeps its log in BoltDB, which syncs each transaction.
package main

import (
	"encoding/json"
	"errors"
	"io"
	"log"
	"math/rand"
	"os"
	"path/filepath"
	"sort"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb"
)

const commandBytes = 100

// total is the state machine. A copy of it is its snapshot.
type total struct {
	Count  int
	Length int
}

func (t *total) Apply(entry *raft.Log) interface{} {
	t.Count++
	t.Length += len(entry.Data)
	return t.Count
}

func (t *total) Snapshot() (raft.FSMSnapshot, error) {
	return *t, nil
}

func (t *total) Restore(source io.ReadCloser) error {
	return json.NewDecoder(source).Decode(t)
}

func (t total) Persist(sink raft.SnapshotSink) error {
	if err := json.NewEncoder(sink).Encode(t); err != nil {
		return err
	}
	return sink.Close()
}

func (t total) Release() {}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// start runs a node. The setup is "defaults", or "large-batches" for the most entries that a batch may have.
func start(setup string, directory string, address string, members []string) *raft.Raft {
	check(os.Mkdir(directory, 0o700))
	store, err := raftboltdb.NewBoltStore(filepath.Join(directory, "log"))
	check(err)
	// Consul and Nomad put the same cache in front of the store.
	cache, err := raft.NewLogCache(512, store)
	check(err)
	snapshots, err := raft.NewFileSnapshotStore(directory, 1, io.Discard)
	check(err)
	transport, err := raft.NewTCPTransport(address, nil, 3, 10*time.Second, io.Discard)
	check(err)

	config := raft.DefaultConfig()
	config.LocalID = raft.ServerID(address)
	config.LogOutput = io.Discard
	if setup == "large-batches" {
		config.MaxAppendEntries = 1024
	}
	node, err := raft.NewRaft(config, &total{}, cache, store, snapshots, transport)
	check(err)

	var servers []raft.Server
	for _, each := range members {
		servers = append(servers, raft.Server{ID: raft.ServerID(each), Address: raft.ServerAddress(each)})
	}
	// A node that the others have reached already needs no bootstrap.
	if err := node.BootstrapCluster(raft.Configuration{Servers: servers}).Error(); err != raft.ErrCantBootstrap {
		check(err)
	}
	return node
}

// propose lets each caller write for this time, but at least once, and returns the summary.
func propose(node *raft.Raft, callers int, duration time.Duration) map[string]float64 {
	var count atomic.Int64
	var running sync.WaitGroup
	started := time.Now()

	for caller := 0; caller < callers; caller++ {
		running.Add(1)
		go func() {
			defer running.Done()
			for isFirst := true; isFirst || time.Since(started) < duration; isFirst = false {
				command := make([]byte, commandBytes)
				rand.Read(command)
				check(node.Apply(command, 0).Error())
				count.Add(1)
			}
		}()
	}

	running.Wait()
	writes := float64(count.Load())
	return map[string]float64{"count": writes, "per_second": writes / time.Since(started).Seconds()}
}

func role(node *raft.Raft) string {
	if node.State() == raft.Leader {
		return "leader"
	}
	if node.Leader() == "" {
		return "starting"
	}
	return "follower"
}

func main() {
	setup := os.Args[1]
	directory := os.Args[2]
	address := os.Args[3]
	members := os.Args[3:]
	sort.Strings(members)
	node := start(setup, directory, address, members)

	requests := json.NewDecoder(os.Stdin)
	responses := json.NewEncoder(os.Stdout)
	for {
		var request []float64
		err := requests.Decode(&request)
		if errors.Is(err, io.EOF) {
			return
		}
		check(err)

		if len(request) == 0 {
			check(responses.Encode(role(node)))
		} else {
			duration := time.Duration(request[1] * float64(time.Second))
			check(responses.Encode(propose(node, int(request[0]), duration)))
		}
	}
}
