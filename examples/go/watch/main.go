// Prints every account, and then each change. It resumes without a gap after a lost connection.
package main

import (
	"fmt"

	"example/connect"
	pb "example/krita/v1"
)

func main() {
	krita, ctx := connect.Krita()
	watch := &pb.Watch{Start: []byte("account/"), End: []byte("account0"), From: &pb.Watch_Initial{Initial: true}}
	connect.Retry(func() error {
		stream, err := krita.Watch(ctx, watch)
		for err == nil {
			var reply *pb.WatchReply
			if reply, err = stream.Recv(); err == nil {
				for _, change := range reply.Changes {
					fmt.Printf("%s %s\n", change.Key, change.Value)
				}
				watch.From = &pb.Watch_Cursor{Cursor: reply.Cursor}
			}
		}
		return err
	})
}
