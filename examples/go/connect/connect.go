// Package connect connects the examples to KRITA_ADDRESS.
package connect

import (
	"context"
	"log"
	"os"

	pb "example/krita/v1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
)

// Krita returns a client, and a context with the token and these pairs of metadata.
func Krita(pairs ...string) (pb.KritaClient, context.Context) {
	connection, err := grpc.Dial(os.Getenv("KRITA_ADDRESS"), grpc.WithTransportCredentials(credentials.NewTLS(nil)))
	if err != nil {
		log.Fatal(err)
	}
	pairs = append(pairs, "token", os.Getenv("KRITA_TOKEN"))
	return pb.NewKritaClient(connection), metadata.AppendToOutgoingContext(context.Background(), pairs...)
}
