package connect

import (
	pb "example/krita/v1"
	"google.golang.org/grpc/status"
)

// details returns Krita's error. A status without one is a timeout or a broken connection.
func details(err error) *pb.Error {
	for _, detail := range status.Convert(err).Details() {
		if failure, ok := detail.(*pb.Error); ok {
			return failure
		}
	}
	return &pb.Error{Retry: true, Outcome: pb.ErrorOutcome_ERROR_OUTCOME_UNKNOWN}
}
