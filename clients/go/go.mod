module krita.internal/krita

go 1.23
