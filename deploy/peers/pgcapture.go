// The source of the Go pgcapture as a peer, at its cheapest: changes are decoded and counted, not sent to Pulsar.
package main

import (
	"fmt"
	"io"
	"net/url"
	"os"
	"sync/atomic"
	"time"

	"github.com/replicase/pgcapture/pkg/cursor"
	"github.com/replicase/pgcapture/pkg/decode"
	"github.com/replicase/pgcapture/pkg/source"
	"github.com/replicase/pgcapture/pkg/sql"
	"github.com/sirupsen/logrus"
)

const tellEvery = 10 * time.Millisecond

func main() {
	if len(os.Args) != 4 || os.Args[2] != os.Args[3] {
		logrus.Fatal("usage: peer URL SLOT PUBLICATION, the last two of one name")
	}
	logrus.SetLevel(logrus.ErrorLevel)
	// Its extension records DDL, of which the load has none, and would have to be installed in the server.
	sql.InstallExtension = "SELECT"
	var count atomic.Uint64
	go read(os.Args[1], os.Args[2], &count)
	go func() {
		for range time.Tick(tellEvery) {
			_, err := fmt.Println(count.Load())
			check(err)
		}
	}()
	_, err := io.Copy(io.Discard, os.Stdin)
	check(err)
}

func read(address, slot string, count *atomic.Uint64) {
	replication, err := url.Parse(address)
	check(err)
	query := replication.Query()
	query.Set("replication", "database")
	replication.RawQuery = query.Encode()
	reader := source.PGXSource{
		SetupConnStr: address,
		ReplConnStr:  replication.String(),
		ReplSlot:     slot,
		DecodePlugin: decode.PGOutputPlugin,
	}
	changes, err := reader.Capture(cursor.Checkpoint{})
	check(err)
	for change := range changes {
		if change.Message.GetChange() != nil {
			count.Add(1)
		} else if change.Message.GetCommit() != nil {
			reader.Commit(change.Checkpoint)
		}
	}
	logrus.Fatal("the source has ended: ", reader.Error())
}

func check(err error) {
	if err != nil {
		logrus.Fatal(err)
	}
}
